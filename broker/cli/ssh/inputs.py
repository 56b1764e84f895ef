"""Read the names and key files that `certmesh ssh` commands take."""

import re
import sys

import click

from broker.certfiles import ssh
from broker.cli import user_files
from broker.errors import FileRejectedError
from broker.text import EncodingError, decode_text
from broker.wire import ssh as wire

NAME_RULE = "up to 64 letters, digits and _ . @ -"


def parse_names(values: tuple[str, ...], what: str) -> tuple[str, ...]:
    """Validate labels, roles or accounts, each of which may be a comma-separated list."""
    names = tuple(dict.fromkeys(name.strip() for value in values for name in value.split(",")))
    for name in names:
        if not re.fullmatch(wire.NAME_PATTERN, name):
            raise click.UsageError(f"{name!r} is not a valid {what}: use {NAME_RULE}")
    if len(names) > wire.ROLES_MAX:
        raise click.UsageError(f"at most {wire.ROLES_MAX} {what}s are allowed")
    return names


def read_key_file(source: str) -> str:
    """Return the text of a key file, or of standard input if `source` is "-"."""
    name = "standard input" if source == "-" else source
    try:
        if source == "-":
            raw = sys.stdin.buffer.read(ssh.FILE_BYTES_MAX + 1)
        else:
            with user_files.open_file_as_invoking_user(user_files.expand_user_path(source)) as file:
                raw = file.read(ssh.FILE_BYTES_MAX + 1)
    except OSError as error:
        raise click.UsageError(f"cannot read {name}: {error.strerror}") from None
    if len(raw) > ssh.FILE_BYTES_MAX:
        raise FileRejectedError(f"{name} is too large for a public key", hint=ssh.KEY_FILE_HINT)
    try:
        return decode_text(raw)
    except EncodingError:
        return raw.decode(errors="replace")  # the key is ASCII, whatever its comment is in
