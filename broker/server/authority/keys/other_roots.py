"""Report the ways around the active root's limits: earlier roots and cross-certificates."""

from broker.common.certfiles import root_limits
from broker.common.certfiles.ca_certificate import get_name_constraints
from broker.common.certfiles.describe import get_common_name
from broker.common.certfiles.pem import split_concatenated_der
from broker.common.certfiles.x509_fields import load_third_party_certificate
from broker.common.text import replace_unprintable
from broker.common.units import UnixSeconds
from broker.server.authority.keys.state import AuthorityState
from broker.server.rules.pki.chain import parse_der_certificate
from broker.server.rules.pki.external_constraints import SUBJECT_LENGTH_MAX
from broker.wire.authority.root_kind import EarlierRoot

ROOTS_LISTED_MAX = 16


def list_earlier(authority: AuthorityState, now: int) -> tuple[EarlierRoot, ...]:
    """Return the replaced roots that have not expired, oldest first."""
    earlier = []
    for row in authority.ledger.rollovers():
        root = parse_der_certificate(row.retiring_root)
        not_after = UnixSeconds(int(root.not_valid_after_utc.timestamp()))
        if row.phase in {"switched", "retired"} and now < not_after:
            name = _make_printable(get_common_name(root.subject))
            kind = root_limits.read_kind(root)
            earlier.append(EarlierRoot(name, row.retiring_pin, kind, not_after))
    return tuple(earlier[:ROOTS_LISTED_MAX])


def list_unlimited_cross_signers(authority: AuthorityState, now: int) -> tuple[str, ...]:
    """Return the CAs that have cross-signed the active root without name constraints."""
    signers = []
    for chain in authority.node.get_cross_signed_chains():
        cross = load_third_party_certificate(split_concatenated_der(chain.cross)[0])
        if now < chain.ends_at and get_name_constraints(cross) is None:
            signers.append(_make_printable(get_common_name(cross.issuer)))
    return tuple(dict.fromkeys(signers))


def _make_printable(name: str) -> str:
    return replace_unprintable(name)[:SUBJECT_LENGTH_MAX]
