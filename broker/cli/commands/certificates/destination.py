"""Checks of the directory that `cert add --to` copies a service's files into."""

import os
import shlex
from collections.abc import Collection, Sequence
from pathlib import Path

import click
from cryptography import x509

from broker.certfiles.x509_fields import PARSE_ERRORS
from broker.cli.context import CLIContext
from broker.cli.node.privileges import run_as_root_if_started_as_root
from broker.cli.service.polkit import get_hook_user_name
from broker.errors import ConflictError, NotFoundError
from broker.runtime.service_files import (
    CERTIFICATE_FILES,
    TRUST_FILES,
    UNCHANGED_ID,
    resolve_owner_to_uid_and_gid,
)
from broker.runtime.unsafe_dirs import read_file_in_untrusted_directory
from broker.wire.guests import ServiceCertificateConfig

_READ_ERRORS: tuple[type[Exception], ...] = (OSError, *PARSE_ERRORS)


def check_certificate_copy_directory(ctx: CLIContext, config: ServiceCertificateConfig) -> None:
    """Check that the directory exists, and that this node can give files to their owner."""
    try:
        uid, _ = resolve_owner_to_uid_and_gid(config.owner)
    except LookupError as error:
        raise click.UsageError(f"--user: {error}; for a container, use UID[:GID]") from None
    renewal_user = get_hook_user_name(ctx.settings)
    if renewal_user and uid not in {UNCHANGED_ID, resolve_owner_to_uid_and_gid(renewal_user)[0]}:
        raise ConflictError(
            f"renewals on this node run as {renewal_user}, which cannot chown files to "
            f"{config.owner}",
            hint="use --group-readable and add the service to that user's group, or make COMMAND "
            "start a unit that copies the files; see PostgreSQL in docs/renewal.md",
        )
    with run_as_root_if_started_as_root():
        if not Path(config.place).is_dir():
            user, _, group = config.owner.partition(":")
            words = ["install", "-d", "-m", "750" if config.group_readable else "700"]
            words += ["-o", owner] if (owner := user or renewal_user) else []
            words += ["-g", group] if group else []
            raise NotFoundError(
                f"directory {config.place} does not exist", hint=shlex.join((*words, config.place))
            )


def read_regular_file_with_size_limit(path: Path) -> bytes:
    """Read a bounded part of a node's file, or return b"" unless it is a readable regular file.

    Symlinks are followed, so call this as the node's user.
    """
    real = Path(os.path.realpath(path))
    try:
        return read_file_in_untrusted_directory(real.parent, real.name)
    except OSError:
        return b""


def require_no_unrelated_files_overwritten(
    config: ServiceCertificateConfig,
    names: Collection[str],
    services: Sequence[ServiceCertificateConfig],
    host_dir: Path,
) -> None:
    """Refuse a directory in which the copies would replace unrelated files.

    `names` are the names requested for the service, normalized.
    """
    host_pem = read_regular_file_with_size_limit(host_dir / "live" / "cert.pem")
    place, hint = Path(config.place), "give each service its own --to directory"
    with run_as_root_if_started_as_root():
        users = {
            service.label
            for service in services
            if service.place and os.path.realpath(service.place) == os.path.realpath(place)
        }
        if others := sorted(users - {config.label}):
            raise ConflictError(
                f"the service {others[0]} already uses the directory {place}", hint=hint
            )
        found = [
            name for name in (*CERTIFICATE_FILES, *TRUST_FILES) if os.path.lexists(place / name)
        ]
        if (
            found
            and not users
            and not _directory_has_service_certificate(place, {config.label, *names}, host_pem)
        ):
            raise ConflictError(
                f"{place} already contains {', '.join(found)}, which would be replaced",
                hint=f"{hint}, or move those files away first",
            )


def _directory_has_service_certificate(
    place: Path, common_names: Collection[str], host_pem: bytes
) -> bool:
    """Return whether the directory has this service's certificate, as after `cert remove`."""
    try:
        pem = read_file_in_untrusted_directory(place, "fullchain.pem")
        leaf = x509.load_pem_x509_certificate(pem)
        own = x509.load_pem_x509_certificate(host_pem)
    except _READ_ERRORS:
        return False
    names = [name.value for name in leaf.subject.get_attributes_for_oid(x509.NameOID.COMMON_NAME)]
    is_ours = len(names) == 1 and names[0] in common_names
    return is_ours and leaf.issuer == own.issuer and leaf.subject != own.subject
