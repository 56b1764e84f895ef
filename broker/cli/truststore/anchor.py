"""The trust anchors to install: this node's trusted roots and their fingerprints."""

import hashlib
import hmac
import re
import ssl

import msgspec

from broker.cli.context import CLIContext
from broker.common.errors import MalformedMessageError, NoMeshError, PinMismatchError
from broker.common.sentences import Command
from broker.wire.json_files import decode_json
from broker.wire.node import Membership

_PEM = re.compile(r"-----BEGIN CERTIFICATE-----[A-Za-z0-9+/=\s]+-----END CERTIFICATE-----")
_UNSAFE = re.compile(r"[^a-z0-9.-]")
NAME_PREFIX = "certmesh-"
PIN_PREFIX_LENGTH = 8


class TrustAnchor(msgspec.Struct, frozen=True):
    """A root certificate. `pin` is the hex SHA-256 hash of its DER encoding."""

    mesh: str
    pin: str
    pem: str

    @property
    def name(self) -> str:
        """The anchor's name in a trust store: unique per mesh and root, and safe as a file name."""
        return f"{NAME_PREFIX}{_UNSAFE.sub('-', self.mesh)}-{self.pin[:PIN_PREFIX_LENGTH]}"


def load_node_trust_anchors(ctx: CLIContext) -> tuple[TrustAnchor, ...]:
    """Return the roots that the node trusts. It need not be running."""
    path = ctx.paths.membership
    try:
        membership = decode_json(path.read_bytes(), Membership)
    except FileNotFoundError:
        raise NoMeshError(
            f"the node in {ctx.home} is not part of a mesh, so it has no root certificate",
            hint=t"{ctx.format_command('init NAME')} or {ctx.format_command('join INVITE')}",
        ) from None
    except (OSError, MalformedMessageError) as error:
        raise NoMeshError(f"cannot read {path}: {error}", hint="join the mesh again") from None
    return get_trust_anchors(membership)


def get_trust_anchors(membership: Membership) -> tuple[TrustAnchor, ...]:
    """Return the pinned root, followed by any other roots in use during a CA rollover.

    Raises:
        PinMismatchError: The stored root certificate does not match the pin.
    """
    pins = compute_pem_fingerprints(membership.root_pem)
    if len(pins) != 1 or not hmac.compare_digest(next(iter(pins)), membership.pin):
        raise PinMismatchError(
            "the root certificate in membership.json does not match the pin; nothing was installed",
            hint=t"compare the pin ({Command('certmesh ca show', on='the primary')}), then join "
            t"again",
        )
    pinned = TrustAnchor(membership.mesh_name, membership.pin, normalize_pem(membership.root_pem))
    others = (
        TrustAnchor(membership.mesh_name, pin, normalize_pem(pem))
        for pem in membership.other_roots
        for pin in compute_pem_fingerprints(pem)
    )
    return (pinned, *others)


def parse_installed_anchor(name: str, text: str) -> tuple[TrustAnchor, ...]:
    """Return the root in a store's entry, or nothing unless it has the name that we give it."""
    pins = compute_pem_fingerprints(text)
    blocks = _PEM.findall(text)
    if len(blocks) != 1 or not pins:
        return ()
    mesh = name.removeprefix(NAME_PREFIX).rpartition("-")[0]
    anchor = TrustAnchor(mesh, min(pins), normalize_pem(blocks[0]))
    return (anchor,) if anchor.name == name else ()


def compute_pem_fingerprints(text: str) -> frozenset[str]:
    """Return the SHA-256 fingerprints of the certificates in PEM text, skipping invalid blocks."""
    pins = set()
    for block in _PEM.findall(text):
        try:
            der = ssl.PEM_cert_to_DER_cert(block)
        except ValueError:
            continue
        pins.add(hashlib.sha256(der).hexdigest())
    return frozenset(pins)


def find_certificate(text: str, pin: str) -> str:
    """Return the certificate in PEM text that has this fingerprint, or ""."""
    blocks = (block for block in _PEM.findall(text) if pin in compute_pem_fingerprints(block))
    return next(map(normalize_pem, blocks), "")


def normalize_pem(pem: str) -> str:
    """Re-encode a PEM certificate in canonical form."""
    return ssl.DER_cert_to_PEM_cert(ssl.PEM_cert_to_DER_cert(pem.strip()))
