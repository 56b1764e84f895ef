"""Loads the live certificate and the pinned root for a node's TLS listeners."""

import ssl
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import msgspec

from broker.common.errors import MalformedMessageError, UnavailableError
from broker.common.runtime.paths import Paths
from broker.common.sentences import Command
from broker.wire.json_files import decode_json
from broker.wire.node import Membership
from workers.shared.certificates.listener_chain import get_tls_listener_chain_path

MEMBERSHIP_BYTES_MAX = 65_536
WAITING_FOR_MEMBERSHIP = "waiting for membership"


class TLSMaterial(msgspec.Struct, frozen=True):
    """A certificate version directory and the roots to trust.

    `root_pem` is the pinned root, plus the other root during a CA rollover.
    """

    directory: Path
    root_pem: str


def load_tls_material(paths: Paths) -> TLSMaterial:
    """Locate the live certificate and load the trusted roots.

    The `live` symlink is resolved once, so the certificate and key come from the same version even
    during a concurrent installation.

    Raises:
        UnavailableError: One of them does not exist yet. The message is suitable as a worker state.
    """
    membership = _read_membership(paths.membership)
    try:
        directory = (paths.certificates / membership.host / "live").resolve(strict=True)
    except OSError, RuntimeError:
        raise UnavailableError("waiting for certificate") from None
    return TLSMaterial(directory, "".join((membership.root_pem, *membership.other_roots)))


def _read_membership(path: Path) -> Membership:
    try:
        with path.open("rb") as file:
            return decode_json(file.read(MEMBERSHIP_BYTES_MAX), Membership)
    except FileNotFoundError:
        raise UnavailableError(WAITING_FOR_MEMBERSHIP) from None
    except OSError, MalformedMessageError:
        raise UnavailableError("waiting for a readable membership.json") from None


@contextmanager
def translate_certificate_load_errors(material: TLSMaterial) -> Iterator[None]:
    """Convert errors from loading the certificate and key to `UnavailableError`.

    Raises:
        UnavailableError: The key and certificate do not match, or a file is missing or damaged.
    """
    try:
        yield
    except (OSError, ValueError) as error:  # ssl.SSLError is an OSError
        reason = getattr(error, "reason", None) or error
        raise UnavailableError(
            f"the certificate in {material.directory} cannot be used: {reason}",
            hint=t"an intact version is restored automatically; check "
            t"`{Command('certmesh status')}` if this persists",
        ) from None


def build_server_tls_context(
    material: TLSMaterial,
    minimum_version: ssl.TLSVersion = ssl.TLSVersion.TLSv1_3,
    *,
    cross_signed: bool = False,
) -> ssl.SSLContext:
    """Build a server TLS context that does not request a client certificate.

    `cross_signed` adds the path to a previous or imported root, for clients that are not nodes.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = minimum_version
    # Disable session resumption, which would skip the check against a root that is no longer
    # trusted. num_tickets covers TLS 1.3, and OP_NO_TICKET covers TLS 1.2.
    context.num_tickets = 0
    if minimum_version < ssl.TLSVersion.TLSv1_3:
        context.options |= ssl.OP_NO_TICKET
    directory = material.directory
    context.load_cert_chain(
        directory / "fullchain.pem" if cross_signed else get_tls_listener_chain_path(directory),
        directory / "key.pem",
        password=_reject_encrypted_key,
    )
    return context


def _reject_encrypted_key() -> str:
    """Reject an encrypted key. Otherwise OpenSSL would block on a terminal prompt."""
    raise ValueError("the key is encrypted")
