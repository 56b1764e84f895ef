"""Find the CRLs of roots. Each root signs one empty CRL when it is created."""

from cryptography import x509

from broker.common.certfiles.ca_certificate import get_crl_url
from broker.common.errors import MeshError
from broker.server.authority.keys.state import AuthorityState
from broker.server.rules.pki.crl import verify_crl
from broker.wire.codec import decode_journal_record
from broker.wire.hosts.roster import FORMER_ROOTS_MAX
from broker.wire.journal.facts import MeshCreated


def list_former_root_crls(authority: AuthorityState) -> tuple[bytes, ...]:
    """Return the root CRLs that the cross-certificates of rollovers name as distribution points.

    A client that trusts only an old root needs its CRL long after the mesh has retired that root.
    Each CRL is valid for as long as its root, and so for as long as the cross-certificate.
    """
    crls = []
    for row in authority.ledger.rollovers():
        cross = authority.ledger.get_rollover_cross_certificate(row.pin)
        if row.phase != "aborted" and cross and get_crl_url(x509.load_der_x509_certificate(cross)):
            crls.append(find_root_crl(authority, row.retiring_root))
    return tuple(filter(None, crls))[-FORMER_ROOTS_MAX:]


def find_root_crl(authority: AuthorityState, root: bytes, fetched: bytes = b"") -> bytes:
    """Return a root's CRL, from the journal or from the fetched copy."""
    rows = authority.ledger.list_audit_rows(0, 1)
    first = decode_journal_record(rows[0].payload) if rows else None
    candidates = (
        first.root_crl if isinstance(first, MeshCreated) else b"",
        *(row.root_crl for row in authority.ledger.rollovers()),
        fetched,
    )
    for der in candidates:
        try:
            if der and verify_crl(der, root, None) is not None:
                return der
        except ValueError, MeshError:
            continue
    return b""
