"""Options, texts and file I/O shared by the `certmesh guest` commands and `cert revoke`."""

import os
from collections.abc import Sequence
from pathlib import Path

import click

from broker.certfiles.certificate_formats import OutputFile, OutputFormat
from broker.certfiles.loader import FILE_BYTES_MAX
from broker.cli.user_files import (
    expand_user_path,
    open_file_as_invoking_user,
    switch_to_user_who_can_create_file,
)
from broker.errors import ConflictError, StorageError
from broker.runtime.files import create_and_fsync_file

below_option = click.option(
    "--below",
    "domains",
    multiple=True,
    metavar="DOMAIN",
    help="Allow any subdomain of DOMAIN for which the client passes an ACME challenge. Repeatable.",
)
reason_option = click.option("--reason", default="", help="Reason to record in the audit log.")
compromised_option = click.option(
    "--compromised", is_flag=True, help="The private key was exposed: never certify it again."
)
CRL_NOTE = (
    "members fetch the CRL, timer members at their next run; elsewhere: certmesh ca export --crl"
)


def format_renewal_method(method: str) -> str:
    return "ACME" if method == "acme" else method or "-"


def format_granted_names(names: Sequence[str], domains: Sequence[str]) -> list[str]:
    """Return a guest's names and domains formatted for display."""
    return [*names, *(f"subdomains of {domain}" for domain in domains)]


SECRET_MODE, PUBLIC_MODE = 0o600, 0o644


def choose_output_format(form: OutputFormat | None, output: str, *, has_key: bool) -> OutputFormat:
    """Return the requested format, or the one that the output file's extension promises.

    Raises:
        click.UsageError: The file would be named like PKCS #12 without being one.
    """
    suffix = Path(output).suffix.lower()
    if suffix in (".p12", ".pfx"):
        if not has_key:
            raise click.UsageError(
                f"a {suffix} file needs the private key, which a CSR does not include; use "
                "-o FILE.pem, or certmesh guest make"
            )
        if form not in (None, "p12"):
            raise click.UsageError(f"--format {form} cannot be written to a {suffix} file")
        return "p12"
    if form is None and suffix == ".p7b":
        return "p7b"
    return form or ("der" if suffix == ".der" and not has_key else "pem")


def resolve_output_paths(output: str, label: str, suffixes: Sequence[str]) -> tuple[Path, ...]:
    """Return the output paths: `output` itself for one file, or one path per suffix for several.

    Raises:
        ConflictError: A path already exists. It may hold a key that is in use.
    """
    base = str(expand_user_path(output or label))
    is_exact_name = bool(output) and len(suffixes) == 1
    paths = tuple(Path(base if is_exact_name else f"{base}{suffix}") for suffix in suffixes)
    for path in paths:
        with switch_to_user_who_can_create_file(path):
            if os.path.lexists(path):
                raise ConflictError(
                    f"{path} already exists and was not overwritten",
                    hint="choose another file with -o, or move the existing file",
                )
            if not path.parent.is_dir():
                raise StorageError(f"directory {path.parent} does not exist")
    return paths


def write_certificate_output_files(paths: Sequence[Path], files: Sequence[OutputFile]) -> None:
    """Write the files. Files that contain a private key are readable only by their owner."""
    for path, file in zip(paths, files, strict=True):
        mode = SECRET_MODE if file.is_secret else PUBLIC_MODE
        try:
            with switch_to_user_who_can_create_file(path):
                create_and_fsync_file(path, file.content, mode)
        except OSError as error:
            raise StorageError(
                f"cannot write {path}: {error.strerror}",
                hint="what was issued is not saved; run the command again with a different -o",
            ) from None


def read_input_file(source: str) -> bytes:
    """Read a user-supplied file, stopping one byte past the size limit."""
    try:
        with open_file_as_invoking_user(expand_user_path(source)) as file:
            return file.read(FILE_BYTES_MAX + 1)
    except OSError as error:
        raise StorageError(f"cannot read {source}: {error.strerror}") from None
