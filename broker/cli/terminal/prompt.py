"""Prompt the user, only ever on a terminal, and read secrets from files."""

import os
import stat
import sys
import termios
import tty
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from typing import BinaryIO, Protocol

import click

from broker.cli.user_files import expand_user_path, open_file_as_invoking_user
from broker.display.formatting import escape_for_terminal
from broker.text import EncodingError, decode_text, read_first_nonblank_line, remove_whitespace

SECRET_BYTES_MAX = 1024
PRIVATE_BYTES_MAX = 32_768
FILE_PREFIX = "file:"
KIT_CHARACTERS = 56
KIT_LINES_MAX = 6
STDIN = "-"


class PromptOptions(Protocol):
    """The options that control prompting. `CLIContext` implements this protocol."""

    yes: bool

    @property
    def is_interactive(self) -> bool:
        """Whether the user can be prompted."""


def ask_yes_no(prompts: PromptOptions, question: str) -> bool:
    """Ask a yes/no question. `--yes` answers it without prompting.

    Raises:
        click.UsageError: Prompting is not possible and `--yes` was not given.
    """
    if prompts.yes:
        return True
    require_interactive_terminal(prompts, "confirmation is required", "--yes")
    return click.confirm(escape_for_terminal(question), err=True)


def ask_text(prompts: PromptOptions, question: str, default: str) -> str:
    """Prompt for text. Return `default` on empty input, with `--yes`, or without a terminal."""
    if not prompts.is_interactive or prompts.yes:
        return default
    return str(click.prompt(escape_for_terminal(question), default=default, err=True))


def ask_secret(prompts: PromptOptions, question: str, flag: str) -> str:
    """Prompt for a secret without echo.

    Raises:
        click.UsageError: Prompting is not possible. The message suggests `flag`.
    """
    require_interactive_terminal(prompts, f"{question} is required", flag)
    return str(click.prompt(question, hide_input=True, err=True))


def require_interactive_terminal(prompts: PromptOptions, requirement: str, flag: str) -> None:
    """Raise a usage error that suggests `flag` if the user cannot be prompted."""
    if not prompts.is_interactive:
        raise click.UsageError(f"{requirement}, but there is no terminal to prompt on: use {flag}")


def read_secret_from_file_or_stdin(source: str) -> str:
    """Return the first line of the file `source`, or of stdin for `-`.

    Raises:
        click.UsageError: The input is unreadable, empty or too long.
    """
    secret = _read_first_line(source)
    if not secret:
        raise click.UsageError(f"{_format_file_or_stdin_name(source)} is empty")
    if len(secret.encode()) > SECRET_BYTES_MAX:
        raise click.UsageError(
            f"{_format_file_or_stdin_name(source)} is longer than {SECRET_BYTES_MAX} bytes"
        )
    return secret


def read_totp_code(prompts: PromptOptions, source: str | None, question: str, flag: str) -> str:
    """Read a TOTP code from `source` or a prompt, removing the spaces that apps display.

    Raises:
        click.UsageError: The source is unreadable, or prompting is not possible.
    """
    return remove_whitespace(
        read_secret_from_file_or_stdin(source) if source else ask_secret(prompts, question, flag)
    )


def read_recovery_kit(prompts: PromptOptions, source: str | None) -> str:
    """Read the recovery kit from a file, or prompt for its secret."""
    if source:
        return read_secret_file_text(source)
    require_interactive_terminal(prompts, "the recovery kit is required", "--kit-file")
    return _ask_recovery_kit()


def _ask_recovery_kit() -> str:
    """Prompt for the kit's secret of two lines. A paste may add blank lines or a heading."""
    text = ""
    with _hide_input():
        for _ in range(KIT_LINES_MAX):
            question = "Its next line" if text.strip() else "Recovery kit (its secret)"
            click.echo(f"{question}: ", nl=False, err=True)
            line = sys.stdin.readline(SECRET_BYTES_MAX)
            click.echo(err=True)
            if not line:
                raise click.Abort
            text += line
            if sum(map(str.isalnum, text)) >= KIT_CHARACTERS:
                break
    return text


@contextmanager
def _hide_input() -> Iterator[None]:
    """Turn echo off for several lines. `getpass` would discard the rest of a paste after each."""
    with ExitStack() as stack:
        with suppress(termios.error, OSError):
            mode = termios.tcgetattr(sys.stdin)
            stack.callback(termios.tcsetattr, sys.stdin, termios.TCSAFLUSH, list(mode))
            mode[tty.LFLAG] &= ~termios.ECHO
            termios.tcsetattr(sys.stdin, termios.TCSAFLUSH, mode)
        yield


def read_secret_file_text(source: str) -> str:
    """Read a whole secret file, such as a recovery kit, or stdin for `-`.

    Raises:
        click.UsageError: The input is unreadable or too long.
    """
    try:
        if source == STDIN:
            raw = sys.stdin.buffer.read(PRIVATE_BYTES_MAX + 1)
        else:
            with open_file_as_invoking_user(
                expand_user_path(source.removeprefix(FILE_PREFIX))
            ) as file:
                _warn_if_others_can_access_file(source, file)
                raw = file.read(PRIVATE_BYTES_MAX + 1)
        if len(raw) > PRIVATE_BYTES_MAX:
            raise click.UsageError(
                f"{_format_file_or_stdin_name(source)} is longer than {PRIVATE_BYTES_MAX} bytes"
            )
        return decode_text(raw)
    except (OSError, EncodingError) as error:
        raise _build_unreadable_input_error(source, error) from None


def _read_first_line(source: str) -> str:
    try:
        if source == STDIN:
            return read_first_nonblank_line(sys.stdin.buffer)
        with open_file_as_invoking_user(expand_user_path(source.removeprefix(FILE_PREFIX))) as file:
            return read_first_nonblank_line(file)
    except (OSError, EncodingError) as error:
        raise _build_unreadable_input_error(source, error) from None


def _warn_if_others_can_access_file(source: str, file: BinaryIO) -> None:
    """Warn if other users can access the file. Not an error: FAT USB drives have no modes."""
    if os.fstat(file.fileno()).st_mode & (stat.S_IRWXG | stat.S_IRWXO):
        sys.stderr.write(
            f"warning: {escape_for_terminal(_format_file_or_stdin_name(source))} is accessible "
            "to other "
            "users: run "
            "chmod 600 on it, or remove the drive when you are done\n"
        )


def _build_unreadable_input_error(source: str, error: OSError | EncodingError) -> click.UsageError:
    reason = getattr(error, "strerror", None) or str(error)
    return click.UsageError(f"cannot read {_format_file_or_stdin_name(source)}: {reason}")


def _format_file_or_stdin_name(source: str) -> str:
    return "standard input" if source == STDIN else source
