"""Read certificates, keys and CSRs from files given on the command line, in any format."""

from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING

from broker.cli.terminal import prompt, user_input
from broker.common.errors import StorageError

if TYPE_CHECKING:
    from broker.common.certfiles.contents import PKIFileContents


def read_cert_key_or_csr_file[T](
    prompts: prompt.PromptOptions,
    source: str,
    select: Callable[[PKIFileContents], T],
    *,
    password: str = "",
    flag: str = "",
) -> T:
    """Load a PKI file and return an object from it, prompting for a password if needed.

    Args:
        prompts: Determines whether the user can be prompted.
        source: The path of the file, or `-` for stdin.
        select: Picks the object to return, such as `PKIFileContents.key`.
        password: The path of a password file, or empty.
        flag: The option that supplies the password file, for error messages.

    Raises:
        click.UsageError: The file is unreadable, or a password is needed and there is no terminal.
        FileRejectedError: The file does not contain the requested object.
    """
    return open_pki_file(prompts, read_file_or_stdin(source), select, password=password, flag=flag)


def open_pki_file[T](
    prompts: prompt.PromptOptions,
    file: tuple[bytes, str],
    select: Callable[[PKIFileContents], T],
    *,
    password: str,
    flag: str,
    keep_damaged: bool = False,
) -> T:
    """Like `read_cert_key_or_csr_file`, for the result of `read_file_or_stdin`."""
    # These imports take 0.1 s, which other commands in the same group should not pay.
    from broker.common.certfiles.contents import PasswordNeededError  # noqa: PLC0415
    from broker.common.certfiles.loader import load_pki_file  # noqa: PLC0415

    content, name = file

    def load_with_password(secret: str | None) -> T:
        return select(load_pki_file(content, name, secret, keep_damaged=keep_damaged))

    try:
        return load_with_password(
            prompt.read_secret_from_file_or_stdin(password, f"Password for {name}")
            if password
            else None
        )
    except PasswordNeededError:
        return load_with_password(prompt.ask_secret(prompts, f"Password for {name}", flag))


def read_file_or_stdin(source: str) -> tuple[bytes, str]:
    """Return a file's content and its name for messages."""
    from broker.common.certfiles.loader import FILE_BYTES_MAX  # noqa: PLC0415 (slow import)

    return user_input.read_bytes(source, FILE_BYTES_MAX), Path(user_input.describe(source)).name


def load_without_password(source: str) -> PKIFileContents:
    """Load the unencrypted objects in a PKI file, for a command that has no password option.

    Raises:
        StorageError: The file cannot be read.
        FileRejectedError: The file is empty, too large or damaged.
    """
    from broker.common.certfiles.loader import load_pki_file  # noqa: PLC0415 (slow import)

    try:
        return load_pki_file(*read_file_or_stdin(source))
    except user_input.UnreadableError as error:
        raise StorageError(error.message) from None
