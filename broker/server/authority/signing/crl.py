"""CRLs: the primary signs them, other nodes verify and store them, and every node serves them.

CRLs are for software that does not understand trust bundles. The CRL number never decreases on any
node, so a client that switches between nodes is not rolled back either.

Such software rejects all certificates once its CRL expires. A CRL therefore outlives every
certificate it covers: during a CA outage, the certificates always expire before the CRL.
"""

import hashlib

from broker.common.errors import BundleRejectedError
from broker.common.runtime.log_events import EventName
from broker.common.runtime.logs import log
from broker.common.sentences import Command
from broker.common.units import BACKDATE_S, UnixSeconds
from broker.server.authority.keys.root_crls import find_root_crl
from broker.server.authority.keys.state import AuthorityState
from broker.server.authority.revocation import memory as revocation_memory
from broker.server.authority.signing import trust
from broker.server.authority.signing.issue import SERIAL_BYTES, make_serial_from_random_bytes
from broker.server.engine.core.batch import Batch
from broker.server.engine.node.clock import is_clock_too_skewed_to_issue
from broker.server.ledger.ledger import Ledger
from broker.server.rules.pki.authority import compute_sha256_fingerprint, pem_to_der
from broker.server.rules.pki.crl import VerifiedCRL, parse_pem_crls, sign_crl, verify_crl
from broker.wire.base import Body
from broker.wire.codec import decode_untagged_struct, encode_untagged_struct
from broker.wire.hosts.enrollment import CRLInstalled, InstallCRL
from broker.wire.hosts.renewal import CRL_REISSUE_BITS
from broker.wire.hosts.roster import SignedTrustBundle
from broker.wire.ids import Hex

CRL_MARGIN_S = 7 * 86_400
"""Margin by which half of a CRL's validity exceeds the longest certificate lifetime.

A service that fetches the CRL late, or reads it only when its certificate is renewed, still has a
CRL that outlives the certificate.
"""
CRL_TERM_SHIFT = 40
LOCAL_CRL = "crl"
CRL_NUMBER_MAX = 1 << 63
"""Upper bound of a storable CRL number.

RFC 5280 5.2.3 allows larger ones; certmesh never issues them.
"""
OTHER_CRLS_MAX = 4
TEST_CERT_LIFETIME_S = 60
"""Lifetime of a pre-revoked test certificate; see `authority.signing.crl_test_certs`."""
SUPERSEDED_CRLS_MAX = 256
CRL_BYTES_MAX = 4_000_000
"""Maximum size of a CRL, about 100,000 serials.

A larger CRL is not served on the enrollment port, and an error is logged.
"""
STORED_BYTES_MAX = 6 * CRL_BYTES_MAX


class StoredCRL(Body, frozen=True):
    """The newest CRLs, as stored in the node-local part of the ledger.

    Attributes:
        root_crl: The root's CRL; empty in a mesh created before root CRLs existed.
        signer: Fingerprint of the issuing certificate, which changes with a rollover.
        others: The other CA's CRLs during a rollover.
        replaced: (number, time superseded) of each CRL superseded in the last minute.
    """

    number: int
    bundle_sequence: int
    this_update: UnixSeconds
    crl: bytes
    term: int = 0
    next_update: int = 0
    root_crl: bytes = b""
    signer: Hex = ""
    others: tuple[bytes, ...] = ()
    replaced: tuple[tuple[int, UnixSeconds], ...] = ()


def load_crls(ledger: Ledger) -> StoredCRL | None:
    """Return this node's stored CRLs, or None if it has none yet."""
    raw = ledger.get_local_value(LOCAL_CRL)
    return decode_untagged_struct(raw, StoredCRL, STORED_BYTES_MAX) if raw else None


def get_or_sign_crls(authority: AuthorityState, batch: Batch, now: UnixSeconds) -> StoredCRL | None:
    """Return the newest CRLs, if any, signing new ones when needed and possible."""
    stored = load_crls(authority.ledger)
    if not authority.node.is_active_primary or authority.keys.issuer is None:
        return stored
    sequence = authority.ledger.get_last_bundle_change_sequence()
    term = authority.ledger.term
    signer = compute_sha256_fingerprint(authority.keys.issuer.issuing_der)
    lifetime_s, latest_expiry = _leaf_lifetime_and_latest_expiry(authority)
    if (
        stored is not None
        and (stored.term, stored.bundle_sequence, stored.signer) == (term, sequence, signer)
        and _is_in_first_half_of_validity(stored, now)
        and stored.next_update >= max(now + lifetime_s, latest_expiry)
    ):
        return stored
    if stored is not None and is_clock_too_skewed_to_issue(authority.node, now):
        return stored  # a new CRL would drop unexpired certificates
    # CRL numbers must also increase across failovers (RFC 5280 5.2.3), so the term forms the high
    # bits.
    base = (term << CRL_TERM_SHIFT) + (sequence << CRL_REISSUE_BITS)
    number = max((stored.number if stored else 0) + 1, base)
    this_update = _choose_crl_this_update(stored, now)
    replaced = _list_recently_superseded_crls(stored, now)
    # thisUpdate is backdated, and no entry may be later. Only test certificates are dated at it.
    revoked = [
        (int(serial, 16), min(at, this_update - 1))
        for serial, at in _list_crl_entries(authority, now)
    ]
    pin = compute_sha256_fingerprint(authority.keys.issuer.root_der)
    revoked += [(serial, this_update) for serial in list_test_serials(pin, number, replaced)]
    next_update = UnixSeconds(
        max(now + 2 * (lifetime_s + CRL_MARGIN_S), latest_expiry + CRL_MARGIN_S)
    )
    issuer = authority.keys.issuer
    validity = (this_update, next_update)
    crl = sign_crl(issuer, revoked, number=number, now=this_update, next_update=next_update)
    if len(crl) > CRL_BYTES_MAX:
        log(EventName.CRL_PUBLISHED, level="error", number=number, bytes=len(crl), served=False)
        crl = b""
    updated = StoredCRL(
        number=number,
        bundle_sequence=sequence,
        this_update=this_update,
        crl=crl,
        term=term,
        next_update=next_update,
        root_crl=find_root_crl(
            authority, _get_pinned_root_der(authority), stored.root_crl if stored else b""
        ),
        signer=signer,
        others=_build_for_inactive_cas(authority, number, validity, revoked),
        replaced=replaced,
    )
    batch.set_node_local_value(LOCAL_CRL, encode_untagged_struct(updated))
    return updated


def list_test_serials(
    pin: Hex, number: int, replaced: tuple[tuple[int, UnixSeconds], ...]
) -> set[int]:
    """Return the serials of the test certificates that a CRL revokes."""
    numbers = (0, number, *(old_number for old_number, _ in replaced))
    return {derive_serial_of_crl_test_cert(pin, strip_reissue(each)) for each in numbers}


def strip_reissue(number: int) -> int:
    """Return the number of the first CRL with the same revocations.

    Members do not fetch a CRL that only extends the validity, so it needs no test of its own.
    """
    return number >> CRL_REISSUE_BITS << CRL_REISSUE_BITS


def derive_serial_of_crl_test_cert(pin: Hex, number: int) -> int:
    """Return the serial of the test certificate that shows if a service loaded CRL `number`.

    That CRL is the first to revoke the serial, so a service that accepts the certificate has an
    older CRL. The serial for `number` 0 is revoked by every CRL.
    """
    text = f"revocation list {number} of CA {pin}".encode()
    return make_serial_from_random_bytes(hashlib.sha256(text).digest()[:SERIAL_BYTES])


def _list_recently_superseded_crls(
    stored: StoredCRL | None, now: UnixSeconds
) -> tuple[tuple[int, UnixSeconds], ...]:
    """Return the CRLs replaced so recently that their test certificates may be unexpired.

    See `authority.signing.crl_test_certs` for these certificates.
    """
    if stored is None:
        return ()
    recent = tuple(
        (number, at) for number, at in stored.replaced if now < at + TEST_CERT_LIFETIME_S
    )
    return (*recent, (stored.number, now))[-SUPERSEDED_CRLS_MAX:]


def _leaf_lifetime_and_latest_expiry(authority: AuthorityState) -> tuple[int, int]:
    """Return the lifetime of a new certificate and the latest expiry of any certificate in use.

    The latest expiry can be more than one lifetime away if the policy's lifetime was shortened
    after a certificate was issued.
    """
    mesh = authority.node.get_mesh_row()
    lifetime_s = mesh.policy.leaf_lifetime_s if mesh is not None else 0
    ledger = authority.ledger
    return lifetime_s, max(
        ledger.get_latest_served_certificate_expiry() or 0, ledger.get_latest_guest_cert_expiry()
    )


def _is_in_first_half_of_validity(stored: StoredCRL, now: UnixSeconds) -> bool:
    """Return whether the CRL is in the first half of its validity. A future-dated CRL is not."""
    return 0 <= now - stored.this_update < (stored.next_update - stored.this_update) // 2


def _choose_crl_this_update(stored: StoredCRL | None, now: UnixSeconds) -> UnixSeconds:
    """Return thisUpdate for the next CRL: slightly backdated, but later than the previous CRL's.

    OpenSSL ignores a future-dated CRL and then rejects all certificates. Given two CRLs with the
    same thisUpdate, it uses the one it loaded first, so a service that loads the new CRL into an
    existing context would keep accepting newly revoked certificates.
    """
    earliest = UnixSeconds(now - BACKDATE_S)
    return (
        earliest if stored is None else max(earliest, min(UnixSeconds(stored.this_update + 1), now))
    )


def install_fetched_crls(
    authority: AuthorityState, batch: Batch, now: UnixSeconds, request: InstallCRL
) -> CRLInstalled:
    """Verify fetched CRLs against the pinned CA and store them if they are newer.

    Raises:
        BundleRejectedError: A CRL is invalid, is older than the stored one, conflicts with it, or
            drops one of its unexpired serials.
    """
    stored = load_crls(authority.ledger)
    if authority.node.is_active_primary:
        return CRLInstalled(stored.number if stored else 0, changed=False)
    crls, others = _partition_crls_by_issuer(authority, request.lists)
    crl, fetched_root_crl = _verify_crls(
        crls, get_issuing_certificate_der(authority), _get_pinned_root_der(authority), now
    )
    # CRL numbers are per CA (RFC 5280 5.2.3), so do not compare them across a rollover.
    is_same_ca = stored is not None and _is_crl_signed_by(
        stored, get_issuing_certificate_der(authority)
    )
    if stored is not None and is_same_ca and not _is_newer_crl(stored, crl, request.source):
        return CRLInstalled(stored.number, changed=False)
    if stored is not None:
        revocation_memory.require_crl_keeps_revocations(
            authority.node, batch, stored.crl, crl.der, request.source, now
        )
    root_crl = fetched_root_crl or (stored.root_crl if stored else b"")
    updated = StoredCRL(
        number=crl.number,
        bundle_sequence=0,
        this_update=UnixSeconds(crl.this_update),
        crl=crl.der,
        next_update=crl.next_update,
        root_crl=root_crl,
        others=others,
    )
    batch.set_node_local_value(LOCAL_CRL, encode_untagged_struct(updated))
    authority.crls_installed += 1
    log(EventName.CRL_PUBLISHED, level="debug", number=crl.number, source=request.source)
    return CRLInstalled(crl.number, changed=True)


def get_issuing_certificate_der(authority: AuthorityState) -> bytes:
    """Return the current issuing certificate (DER), or b"" if this node does not know it yet.

    The stored bundle was verified against the pinned root before it was stored.
    """
    if (vault := authority.get_current_vault()) is not None:
        return vault.issuing
    if authority.node.mesh_view.bundle_bytes:
        return decode_untagged_struct(
            authority.node.mesh_view.bundle_bytes, SignedTrustBundle
        ).issuing
    return b""


def _partition_crls_by_issuer(
    authority: AuthorityState, data: bytes
) -> tuple[tuple[bytes, ...], tuple[bytes, ...]]:
    """Split PEM CRLs by issuer, setting apart those of the inactive CA of a rollover.

    Return (all other CRLs, the inactive CA's CRLs).
    """
    assert authority.node.membership is not None
    _, *issuers = trust.list_trusted_issuing_certs(authority) or (b"",)
    other_cas = (*issuers, *trust.read_from_membership(authority.node.membership).others)
    try:
        crls = tuple(parse_pem_crls(data))
        other_crls = tuple(
            der for der in crls if any(verify_crl(der, ca, None) is not None for ca in other_cas)
        )
    except ValueError as error:
        raise BundleRejectedError(f"invalid CRL: {error}") from None
    return tuple(der for der in crls if der not in other_crls), other_crls[:OTHER_CRLS_MAX]


def _build_for_inactive_cas(
    authority: AuthorityState,
    number: int,
    validity: tuple[UnixSeconds, UnixSeconds],
    revoked: list[tuple[int, int]],
) -> tuple[bytes, ...]:
    """Return the CRLs of the other issuing CA and its root during a rollover.

    Software that checks CRLs rejects a certificate if its CRL file has no CRL from that
    certificate's issuer.
    """
    rollover = authority.node.rollover()
    membership = authority.node.membership
    if rollover is None or membership is None:
        return ()
    issuer = trust.unlock_inactive_ca_issuer(authority)
    root_crls = [
        find_root_crl(authority, root) for root in trust.read_from_membership(membership).others
    ]
    if issuer is None:
        return tuple(filter(None, root_crls))
    crl = sign_crl(issuer, revoked, number=number, now=validity[0], next_update=validity[1])
    fits = len(crl) <= CRL_BYTES_MAX
    return tuple(filter(None, (crl if fits else b"", *root_crls)))


def _verify_crls(
    crls: tuple[bytes, ...], issuing: bytes, root: bytes, now: UnixSeconds
) -> tuple[VerifiedCRL, bytes]:
    """Verify the CRLs and return the issuing CA's CRL and the root's (DER, empty if absent)."""
    if not issuing:
        raise BundleRejectedError("cannot verify the CRL: this host has no issuing certificate yet")
    issuer_crl: VerifiedCRL | None = None
    root_crl = b""
    try:
        for der in crls:
            if (crl := verify_crl(der, issuing, now)) is not None:
                issuer_crl = crl
            elif verify_crl(der, root, now) is not None:
                root_crl = der
            else:
                raise BundleRejectedError("the CRL was signed by a different CA")
    except ValueError as error:
        raise BundleRejectedError(f"invalid CRL: {error}") from None
    if issuer_crl is None:
        raise BundleRejectedError("the response contains no CRL from this mesh's issuing CA")
    if issuer_crl.number >= CRL_NUMBER_MAX:
        raise BundleRejectedError("the CRL number is out of range")
    return issuer_crl, root_crl


def _is_crl_signed_by(stored: StoredCRL, issuing: bytes) -> bool:
    try:
        return verify_crl(stored.crl, issuing, None) is not None
    except ValueError:
        return True  # the CRL was too large to serve, so only its number is stored


def _is_newer_crl(stored: StoredCRL, fetched: VerifiedCRL, source: str) -> bool:
    if fetched.number < stored.number:
        raise BundleRejectedError(
            f"{source} sent CRL number {fetched.number}, but this host already has number "
            f"{stored.number}",
            hint="check whether an old CRL is being replayed or the primary was "
            "restored from a backup",
        )
    if fetched.number == stored.number and fetched.der != stored.crl:
        raise BundleRejectedError(
            f"{source} sent CRL number {fetched.number}, but it differs from the stored copy",
            hint=t"two primaries may have signed in the same term; "
            t"{Command('certmesh status', on='each CA host')}",
        )
    return fetched.number > stored.number


def _get_pinned_root_der(authority: AuthorityState) -> bytes:
    assert authority.node.membership is not None
    return pem_to_der(authority.node.membership.root_pem)


def _list_crl_entries(authority: AuthorityState, now: UnixSeconds) -> list[tuple[str, int]]:
    """Return (serial, revocation time) for every certificate that the CRL must list.

    The revocation time of a serial that the journal lacks is unknown, so the time of the restore
    (or `now`) is used as an upper bound. `sign_crl` removes duplicates.
    """
    node = authority.node
    revoked_at = node.restored_at() or now
    return [
        *((entry.serial, entry.at) for entry in authority.ledger.list_revocations(now)),
        *(
            (serial, revoked_at)
            for serial in revocation_memory.list_revoked_serials_missing_from_journal(node, now)
        ),
    ]
