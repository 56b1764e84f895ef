"""Options, texts and file I/O shared by the `certmesh device` commands and `cert revoke`."""

import os
from collections.abc import Sequence
from pathlib import Path

import click

from broker.cli import user_files
from broker.cli.context import CLIContext
from broker.cli.file_extensions import FORMATS, get_extension, require_format_fits
from broker.cli.terminal.usage_error import UsageError
from broker.common import path_checks
from broker.common.certfiles.output_file import OutputFile, OutputFormat
from broker.common.errors import ConflictError, StorageError
from broker.common.runtime.files import create_and_fsync_file
from broker.common.sentences import Command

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


def format_granted_names(names: Sequence[str], domains: Sequence[str]) -> list[str]:
    """Return a guest's names and domains formatted for display."""
    return [*names, *(f"subdomains of {domain}" for domain in domains)]


SECRET_MODE = 0o600
PUBLIC_MODE = 0o644
CERTIFICATE_EXTENSIONS = (".crt", ".cer", ".cert")
SUFFIXES: dict[OutputFormat, tuple[str, ...]] = {
    "pem": (".pem",),
    "der": (".der", ".key.der"),
    "p7b": (".p7b",),
    "split": (".key", ".crt", ".chain.crt"),
    "p12": (".p12",),
}
"""The files of each format, in the order of `build_output_files`."""


def choose_output_files(
    form: OutputFormat | None, output: str, label: str, *, has_key: bool
) -> tuple[OutputFormat, tuple[Path, ...]]:
    """Return the format, which by default follows the extension of `output`, and its files.

    If `--format` asks for several files, `output` is the prefix of their names. If the extension
    does, `output` is the certificate, and the other files are named after it.

    Raises:
        click.UsageError: The extension promises a different format.
        ConflictError: A file already exists.
    """
    extension = get_extension(output)
    is_pkcs12_name = FORMATS.get(extension) == ["p12"]
    if is_pkcs12_name and not has_key:
        raise UsageError(
            t"a {extension} file needs the private key, which a CSR does not include; use -o "
            t"FILE.pem, or {Command('certmesh device make')}"
        )
    chosen = form or _infer_format(extension, has_key=has_key)
    if chosen == "p7b" and has_key:
        raise click.UsageError(
            "the p7b format cannot hold a private key; use p12, pem, der or split"
        )
    suffixes = [suffix for suffix in SUFFIXES[chosen] if has_key or "key" not in suffix]
    if len(suffixes) == 1 or is_pkcs12_name:
        is_key_file = has_key and chosen == "pem" and extension == ".key"
        require_format_fits(
            output, "key" if is_key_file else "pem" if chosen == "split" else chosen
        )
    elif form is None:
        typed = output[-len(extension) :]
        output = output[: -len(extension)]
        suffixes = [typed if suffix in (".crt", ".der") else suffix for suffix in suffixes]
    return chosen, resolve_output_paths(output, label, suffixes)


def _infer_format(extension: str, *, has_key: bool) -> OutputFormat:
    if has_key and extension in CERTIFICATE_EXTENSIONS:
        return "split"  # people pass such files on, so the private key goes elsewhere
    promised = FORMATS.get(extension) or ["pem"]
    return next((form for form in SUFFIXES if form == promised[0]), "pem")


def resolve_output_paths(output: str, label: str, suffixes: Sequence[str]) -> tuple[Path, ...]:
    """Return the output paths: `output` itself for one file, or one path per suffix for several.

    Raises:
        ConflictError: A path already exists. It may hold a key that is in use.
    """
    base = str(user_files.expand_user_path(output or label))
    is_exact_name = bool(output) and len(suffixes) == 1
    paths = tuple(Path(base if is_exact_name else f"{base}{suffix}") for suffix in suffixes)
    for path in paths:
        with user_files.switch_to_user_who_can_create_file(path):
            if os.path.lexists(path):
                raise ConflictError(
                    f"{path} already exists and was not overwritten",
                    hint="choose another file with -o, or move the existing file",
                )
            if not path_checks.is_dir(path.parent):
                raise StorageError(f"directory {path.parent} does not exist")
    return paths


def write_certificate_output_files(paths: Sequence[Path], files: Sequence[OutputFile]) -> None:
    """Write the files. Files that contain a private key are readable only by their owner."""
    for path, file in zip(paths, files, strict=True):
        mode = SECRET_MODE if file.is_secret else PUBLIC_MODE
        try:
            with user_files.switch_to_user_who_can_create_file(path):
                create_and_fsync_file(path, file.content, mode)
        except OSError as error:
            raise StorageError(
                f"cannot write {path}: {error.strerror}",
                hint="what was issued is not saved; run the command again with a different -o",
            ) from None


def print_step_after_grant(ctx: CLIContext, service: str, host: str) -> None:
    """Never print a bare `cert add`, which would replace the options of an existing service."""
    ctx.screen.print_note(
        t"if {host} has this service, {Command(f'certmesh cert renew {service}', on='that host')}"
    )
    ctx.screen.print_note(
        f"otherwise, use `cert add {service}` there, with --backend, with --for, or with --to and "
        "--reload"
    )
