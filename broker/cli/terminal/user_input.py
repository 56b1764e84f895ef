"""Read the files that users name on the command line, or standard input for `-`.

Every such input is opened here, with the permissions of the user who ran the command. A terminal
gets a prompt and does not echo, because any input may contain a secret or a private key.
"""

import os
import stat
import sys
import termios
import tty
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import BinaryIO

import click

from broker.cli.user_files import expand_user_path, open_file_as_invoking_user
from broker.common.display.formatting import escape_for_terminal
from broker.common.errors import FileRejectedError

STDIN = "-"
KIB = 1 << 10
MIB = 1 << 20


class UnreadableError(click.UsageError):
    """The operating system could not open or read an input."""

    def __init__(self, source: str | Path, error: OSError) -> None:
        super().__init__(f"cannot read {describe(source)}: {error.strerror or error}")
        self.is_missing = isinstance(error, FileNotFoundError)


def describe(source: str | Path) -> str:
    """Return the name of an input for messages."""
    return "standard input" if source == STDIN else str(source)


@contextmanager
def open_stream(source: str | Path) -> Iterator[BinaryIO]:
    """Open an input for a caller that bounds its own reads. A `Path` never means stdin.

    Raises:
        UnreadableError: The input cannot be opened or read.
    """
    try:
        with ExitStack() as stack:
            if source == STDIN:
                file = sys.stdin.buffer
            else:
                path = expand_user_path(str(source))
                file = stack.enter_context(open_file_as_invoking_user(path))
            if file.isatty():
                stack.enter_context(_disable_echo(file))
            yield file
    except OSError as error:
        raise UnreadableError(source, error) from None


def read_bytes(source: str | Path, bytes_max: int, *, hint: str = "") -> bytes:
    """Return the whole of an input. `hint` tells the user which file is expected.

    Raises:
        UnreadableError: The input cannot be opened or read.
        FileRejectedError: It is blank, or larger than `bytes_max`.
    """
    with open_stream(source) as file:
        return read_to_end(file, describe(source), bytes_max, hint=hint)


def read_to_end(file: BinaryIO, name: str, bytes_max: int, *, hint: str = "") -> bytes:
    """Like `read_bytes`, for the result of `open_stream`."""
    with prompt_if_terminal(file, "Paste the file, then press Enter and Ctrl-D"):
        content = file.read(bytes_max + 1)
    if len(content) > bytes_max:
        limit = f"{bytes_max // MIB} MiB" if bytes_max >= MIB else f"{bytes_max // KIB} KiB"
        raise FileRejectedError(f"{name} is larger than {limit}", hint=hint)
    if not content.strip():
        raise FileRejectedError(f"{name} is empty", hint=hint)
    return content


@contextmanager
def prompt_if_terminal(file: BinaryIO, question: str) -> Iterator[None]:
    """Show `question` while the block reads from `file`, if that is a terminal."""
    if not file.isatty():
        yield
        return
    click.echo(f"{escape_for_terminal(question)} (hidden): ", nl=False, err=True)
    try:
        yield
    finally:
        click.echo(err=True)


def warn_if_not_private(file: BinaryIO, name: str) -> None:
    """Warn if other users can access the file. Not an error: FAT USB drives have no modes."""
    if os.fstat(file.fileno()).st_mode & (stat.S_IRWXG | stat.S_IRWXO):
        sys.stderr.write(
            f"warning: {escape_for_terminal(name)} is accessible to other users: "
            "run chmod 600 on it, or remove the drive when you are done\n"
        )


@contextmanager
def _disable_echo(terminal: BinaryIO) -> Iterator[None]:
    """Unlike `getpass`, keep input that is already waiting, such as the rest of a paste."""
    original = termios.tcgetattr(terminal)
    hidden = list(original)
    hidden[tty.LFLAG] &= ~termios.ECHO
    termios.tcsetattr(terminal, termios.TCSANOW, hidden)
    try:
        yield
    finally:
        with suppress(termios.error):  # the terminal may have hung up
            termios.tcsetattr(terminal, termios.TCSANOW, original)
