"""What "revoked" means to a verifier that sees the whole certificate. No I/O.

A certificate is revoked if its serial is, or if its holder is. The second rule covers those that
the CA lost in a restore, which no CRL can list.
"""

from collections.abc import Container
from typing import NamedTuple

from cryptography import x509
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from broker.common.units import BACKDATE_S
from broker.wire.revocation import lost_holders
from broker.wire.revocation.checks import RevokedHolders


class CertificateIdentity(NamedTuple):
    """The parts of a certificate that a revocation can refer to.

    `name_hash` is empty for a server, whose common name need not be that of its holder.
    """

    serial: int
    holder_id: str
    name_hash: str
    issued_at: float


def read_identity(leaf: x509.Certificate) -> CertificateIdentity:
    subject = {part.oid: str(part.value) for part in leaf.subject}
    is_client = any(
        isinstance(one.value, x509.ExtendedKeyUsage)
        and ExtendedKeyUsageOID.CLIENT_AUTH in one.value
        for one in leaf.extensions
    )
    return CertificateIdentity(
        leaf.serial_number,
        subject.get(NameOID.SERIAL_NUMBER, ""),
        lost_holders.hash_name(subject.get(NameOID.COMMON_NAME, "")) if is_client else "",
        leaf.not_valid_before_utc.timestamp() + BACKDATE_S,
    )


class Revocations:
    """One version of a node's revoked serials and holders."""

    def __init__(self, serials: Container[int], holders: RevokedHolders) -> None:
        self._serials = serials
        self._holder_ids = frozenset(holders.holder_ids)
        self._blocks: dict[str, list[int]] = {}
        for block in holders.people:
            self._blocks.setdefault(lost_holders.hash_name(block.label), []).append(block.at)
        for name_hash, at in filter(None, map(lost_holders.parse_id, holders.holder_ids)):
            self._blocks.setdefault(name_hash, []).append(at)

    def cover(self, identity: CertificateIdentity, now: int) -> bool:
        if identity.serial in self._serials or identity.holder_id in self._holder_ids:
            return True
        # A block may have been lifted, so it covers only earlier certificates. One that a wrong
        # clock dated in the future must not lock the person out until then.
        times = self._blocks.get(identity.name_hash)
        return times is not None and any(identity.issued_at < at <= now for at in times)
