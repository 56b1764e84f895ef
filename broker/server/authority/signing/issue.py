"""Issue a leaf certificate: choose its lifetime, sign it and record it in the journal.

The row with the serial and the certificate is part of the batch's transaction. The certificate
leaves this process only after the commit, so the ledger knows every certificate that was issued.
"""

import hashlib
import secrets

import msgspec
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.verification import PolicyBuilder, Store, VerificationError

from broker.common.duration import format_duration_floor
from broker.common.errors import (
    ClockSkewError,
    CSRRejectedError,
    KeyRejectedError,
    NameNotAllowedError,
)
from broker.common.sentences import Command
from broker.common.units import BACKDATE_S, UnixSeconds
from broker.server.authority.keys import cross_certificate_status
from broker.server.authority.keys.state import AuthorityState
from broker.server.authority.names.name_registry import SHARED_CA_LABEL
from broker.server.authority.revocation.record import reject_compromised_key
from broker.server.authority.signing.bundle import get_chain_of_other_rollover_ca
from broker.server.engine.core.batch import Batch
from broker.server.engine.core.caller import Caller
from broker.server.engine.node.clock import CLOCK_HINT, detect_local_clock_skew
from broker.server.engine.node.logic.clock import REFUSE_S
from broker.server.ledger.rows import CertificateRow, MemberRow, MeshRow
from broker.server.rules.pki.authority import compute_sha256_fingerprint
from broker.server.rules.pki.chain import (
    convert_to_utc_datetime,
    encode_public_key_info,
    get_subject_key_identifier,
    parse_der_certificate,
    was_leaf_issued_by_key_id,
)
from broker.server.rules.pki.csr import CertificateRequest
from broker.server.rules.pki.issuer import Issuer
from broker.server.rules.pki.profile import LeafProfile, parse_ip_san
from broker.server.rules.policy.names import is_permitted_san, make_tls_server_name
from broker.server.rules.policy.renewal_schedule import compute_renewal_due_time
from broker.server.rules.policy.rules import compute_leaf_not_after, require_sans_allowed
from broker.wire.hostname import SANS_MAX, is_dns_name
from broker.wire.hosts.enrollment import IssuedCertificateChain
from broker.wire.journal.facts import CertificateIssued, CertificateRenewed
from broker.wire.reasons import Reason

KEY_HOLDERS = frozenset({"primary", "standby"})
SERIAL_BYTES = 16
"""A serial has 126 random bits in 16 bytes.

RFC 5280 4.1.2.2 requires a positive number of at most 20 octets.
"""


class CertificateSubject(msgspec.Struct, frozen=True):
    """The member that a certificate is issued to. `holds_key` means that it has the CA key."""

    member_id: str
    host: str
    sans: tuple[str, ...]
    holds_key: bool = False


def build_member_certificate_subject(member: MemberRow) -> CertificateSubject:
    """Return the certificate subject for an enrolled member.

    Raises:
        NameNotAllowedError: An older release gave the member an invalid name or too many SANs. The
            hint explains the fix.
    """
    host = member.host
    count = len(member.sans)
    if not is_dns_name(host):
        raise NameNotAllowedError(
            f"cannot issue a certificate for {host!r}: clients would parse the name as an IP "
            "address",
            hint=Command(f"certmesh host rename {host} NEW", on="the CA"),
        )
    if count > SANS_MAX:
        raise NameNotAllowedError(
            f"{host} has {count} names, but a certificate can have at most {SANS_MAX}",
            hint=Command(f"certmesh host names {host} --remove NAME", on="the CA"),
        )
    return CertificateSubject(
        member.member_id, member.host, member.sans, member.role in KEY_HOLDERS
    )


def get_dns_name_shared_by_ca_nodes(authority: AuthorityState) -> str:
    """Return the DNS name shared by all CA nodes, which ACME clients use to reach the CA.

    Return "" if the policy forbids the name or it belongs to a member without the CA key.
    """
    mesh = authority.node.require_key_holder_role()
    name = make_tls_server_name(SHARED_CA_LABEL, mesh.domain)
    member = authority.ledger.member_by_host(SHARED_CA_LABEL)
    if member is not None and member.role not in KEY_HOLDERS:
        return ""
    return name if is_permitted_san(name, names=mesh.policy.names, networks=()) else ""


def check_csr_names_allowed_for_subject(
    mesh: MeshRow, request: CertificateRequest, subject: CertificateSubject
) -> None:
    """Reject a CSR that requests names the subject is not entitled to.

    Raises:
        NameNotAllowedError: The subject's own names violate the policy.
        CSRRejectedError: The CSR's common name or SANs do not belong to the subject.
    """
    require_sans_allowed(mesh.policy, mesh.domain, subject.sans)
    allowed = {subject.host, *subject.sans}
    foreign = [san for san in request.sans if san not in allowed]
    if request.common_name and request.common_name not in allowed:
        foreign.insert(0, request.common_name)
    if foreign:
        raise CSRRejectedError(
            "the CSR requests names that do not belong to this host: "
            + ", ".join(repr(name) for name in foreign[:8]),
            hint=f"allowed names: {', '.join(sorted(allowed))}",
            reason=Reason.CSR_FOREIGN_NAMES,
        )


def issue_first_certificate(
    authority: AuthorityState,
    batch: Batch,
    caller: Caller,
    request: CertificateRequest,
    subject: CertificateSubject,
) -> IssuedCertificateChain:
    """Issue the first certificate of a member that was enrolled earlier in this batch."""
    issued = sign_member_certificate(authority, caller, request, subject)
    record_first_certificate(batch, request, subject, issued)
    return issued


def record_first_certificate(
    batch: Batch,
    request: CertificateRequest,
    subject: CertificateSubject,
    issued: IssuedCertificateChain,
) -> None:
    """Journal a member's first certificate, which must have been signed in this batch."""
    batch.append(
        CertificateIssued(
            member_id=subject.member_id,
            serial=issued.serial,
            key_hash=request.key_hash,
            not_before=issued.not_before,
            not_after=issued.not_after,
            renew_at=issued.renew_at,
            certificate=issued.leaf,
        ),
        actor=subject.host,
    )


def journal_certificate_renewal(
    batch: Batch,
    member: MemberRow,
    request: CertificateRequest,
    issued: IssuedCertificateChain,
    *,
    by_old_key: bool = False,
) -> None:
    """Journal a member's renewed certificate, which must have been signed in this batch."""
    batch.append(
        CertificateRenewed(
            member_id=member.member_id,
            serial=issued.serial,
            key_hash=request.key_hash,
            not_before=issued.not_before,
            not_after=issued.not_after,
            renew_at=issued.renew_at,
            certificate=issued.leaf,
            replaces=member.current_serial,
            by_old_key=by_old_key,
        ),
        actor=member.host,
    )


class IssuerChain(msgspec.Struct, frozen=True):
    """The CA certificates (DER) that accompany a leaf; see `IssuedCertificateChain`."""

    issuing: bytes
    root: bytes
    cross: bytes


def get_issuer_chain_for_leaf(
    authority: AuthorityState, leaf: bytes, not_after: int
) -> IssuerChain:
    """Return the chain for a previously issued certificate.

    This is the chain of the CA that signed it, which a rollover may have replaced since.
    """
    issuer = authority.get_unlocked_issuer_or_raise()
    rollover = authority.node.rollover()
    root = issuer.root_der
    issuing = issuer.issuing_der
    if rollover is not None and not was_leaf_issued_by_key_id(
        leaf, get_subject_key_identifier(issuing)
    ):
        root, issuing = get_chain_of_other_rollover_ca(rollover, compute_sha256_fingerprint(root))
    cross = (
        get_cross_signed_chain_valid_until(authority, not_after) if root == issuer.root_der else b""
    )
    return IssuerChain(issuing, root, cross)


def rebuild_issuance_reply(
    authority: AuthorityState, row: CertificateRow
) -> IssuedCertificateChain:
    """Rebuild the issuance reply for a certificate already issued for the same key."""
    chain = get_issuer_chain_for_leaf(authority, row.certificate, row.not_after)
    return IssuedCertificateChain(
        serial=row.serial,
        leaf=row.certificate,
        issuing=chain.issuing,
        root=chain.root,
        not_before=UnixSeconds(row.not_before),
        not_after=UnixSeconds(row.not_after),
        renew_at=UnixSeconds(row.renew_at),
        cross=chain.cross,
    )


def get_cross_signed_chain_valid_until(authority: AuthorityState, not_after: int) -> bytes:
    """Return the cross-signed certificates for clients that trust only a previous or external root.

    A chain that expires before the leaf is never returned, because some clients reject a chain that
    contains an expired certificate even if they do not need it.
    """
    chains = authority.node.get_cross_signed_chains()
    return next((chain.cross for chain in chains if chain.ends_at >= not_after), b"")


def cap_not_after_at_cross_cert_expiry(
    authority: AuthorityState, not_after: int, now: UnixSeconds
) -> UnixSeconds:
    """Cap `not_after` at the expiry of the external root's cross-signature.

    If the leaf outlived the cross-signed certificate, `get_cross_signed_chain_valid_until` would
    omit that certificate, and devices that trust only the external root would reject the leaf
    immediately.
    """
    chain = cross_certificate_status.find_last_expiring_external_chain(authority)
    should_cap = (
        chain is not None and chain.ends_at - now >= cross_certificate_status.MIN_CAPPED_LIFETIME_S
    )
    return UnixSeconds(min(not_after, chain.ends_at) if chain and should_cap else not_after)


def sign_member_certificate(
    authority: AuthorityState,
    caller: Caller,
    request: CertificateRequest,
    subject: CertificateSubject,
) -> IssuedCertificateChain:
    """Sign a member certificate. It must not be released until its journal row is committed.

    All validation happens here, so callers should sign before they append any related rows.

    Raises:
        ClockSkewError: This machine's clock is off by more than a day.
        CSRRejectedError: The CSR requests names the subject is not entitled to, or the CA cannot
            issue.
        NameNotAllowedError: The subject's names violate the policy.
    """
    mesh, issuer = authority.require_ability_to_sign()
    check_clock_accurate_enough_to_sign(authority, caller, issuer)
    check_csr_names_allowed_for_subject(mesh, request, subject)
    reject_compromised_key(authority.ledger, request.key_hash)
    policy = mesh.policy
    policy_expiry = compute_leaf_not_after(policy, caller.now, issuer.not_after)
    not_after = cap_not_after_at_cross_cert_expiry(authority, policy_expiry, caller.now)
    profile = LeafProfile(
        serial=make_serial_from_random_bytes(authority.core.random_bytes(SERIAL_BYTES)),
        host=subject.host,
        sans=_build_certificate_sans(authority, subject),
        not_before=UnixSeconds(caller.now - BACKDATE_S),
        not_after=not_after,
        mesh_id=mesh.mesh_id,
        member_id=subject.member_id,
        wildcards=policy.wildcards,
        crl_url=policy.crl_url,
    )
    leaf = issuer.sign_member_certificate(request, profile)
    jitter = authority.settings.renewal.jitter * authority.core.random_fraction()
    return IssuedCertificateChain(
        serial=f"{profile.serial:x}",
        leaf=leaf,
        issuing=issuer.issuing_der,
        root=issuer.root_der,
        not_before=UnixSeconds(profile.not_before),
        not_after=not_after,
        renew_at=compute_renewal_due_time(
            caller.now, not_after, fraction=policy.renew_at, jitter=jitter
        ),
        cross=get_cross_signed_chain_valid_until(authority, not_after),
    )


def _build_certificate_sans(
    authority: AuthorityState, subject: CertificateSubject
) -> tuple[str, ...]:
    """Return the subject's SANs, plus the CA's shared DNS name if the subject is a CA node."""
    shared = get_dns_name_shared_by_ca_nodes(authority) if subject.holds_key else ""
    has_room = shared not in {"", *subject.sans} and len(subject.sans) < SANS_MAX
    return (*subject.sans, shared) if has_room else subject.sans


def make_serial_from_random_bytes(random_bytes: bytes) -> int:
    """Return a positive serial of fixed length: the top bits are 01, the rest is random."""
    return int.from_bytes(bytes([random_bytes[0] & 0x3F | 0x40]) + random_bytes[1:])


CLOCK_RETRY_MS = 60_000


def check_clock_accurate_enough_to_sign(
    authority: AuthorityState, caller: Caller, issuer: Issuer
) -> None:
    """Refuse to sign if this machine's clock is off by more than a day.

    Raises:
        ClockSkewError: The clock disagrees with peers or with its own history, or is earlier than
            the CA certificate's notBefore.
    """
    not_before = issuer.facts.not_before
    if caller.now < not_before - REFUSE_S:
        raise ClockSkewError(
            f"this machine's clock is {format_duration_floor(not_before - caller.now)} before "
            "the start of the CA's validity",
            hint=CLOCK_HINT,
            retry_after_ms=CLOCK_RETRY_MS,
        )
    skew = detect_local_clock_skew(authority.node, caller)
    if skew is not None and skew.blocks_issuance:
        raise ClockSkewError(
            f"cannot sign because this machine's clock is wrong: {skew.reason}",
            hint=CLOCK_HINT,
            retry_after_ms=CLOCK_RETRY_MS,
        )


THROWAWAY_LIFETIME_S = 60


SERIAL_BITS = 126
"""Random bits after a leading 1 bit, so that test serials are as long as real ones."""


def issue_and_verify_test_certificate(
    issuer: Issuer, mesh: MeshRow, member: MemberRow, now: UnixSeconds
) -> CertificateRenewed:
    """Issue a throwaway certificate for `member` and verify it as a peer would.

    Return the journal record for the certificate. The private key is discarded.

    Raises:
        KeyRejectedError: A peer that trusts the pinned root would reject the certificate.
        MeshError: The issuer refused to sign it.
    """
    request = _make_throwaway_csr(member)
    profile = LeafProfile(
        serial=1 << SERIAL_BITS | secrets.randbits(SERIAL_BITS),
        host=member.host,
        sans=member.sans,
        not_before=now - BACKDATE_S,
        not_after=min(now + THROWAWAY_LIFETIME_S, issuer.not_after),
        mesh_id=mesh.mesh_id,
        member_id=member.member_id,
    )
    leaf = issuer.sign_member_certificate(request, profile)
    verify_certificate_path(issuer, leaf, member.sans[0], now)
    return CertificateRenewed(
        member_id=member.member_id,
        serial=f"{profile.serial:x}",
        key_hash=request.key_hash,
        not_before=UnixSeconds(profile.not_before),
        not_after=UnixSeconds(profile.not_after),
        renew_at=UnixSeconds(profile.not_after),
        certificate=leaf,
        replaces=member.current_serial,
    )


def _make_throwaway_csr(member: MemberRow) -> CertificateRequest:
    public_key = ec.generate_private_key(ec.SECP256R1()).public_key()
    spki = encode_public_key_info(public_key)
    key_hash = hashlib.sha256(spki).hexdigest()
    return CertificateRequest(public_key, spki, key_hash, member.host, member.sans)


def verify_certificate_path(issuer: Issuer, leaf: bytes, san: str, now: UnixSeconds) -> None:
    """Verify the path from the leaf to the root, both as a server named `san` and as a client.

    Raises:
        KeyRejectedError: A peer that trusts the root would reject the certificate.
    """
    address = parse_ip_san(san)
    subject = x509.DNSName(san) if address is None else x509.IPAddress(address)
    policy = (
        PolicyBuilder()
        .store(Store([parse_der_certificate(issuer.root_der)]))
        .time(convert_to_utc_datetime(now))
    )
    certificate = parse_der_certificate(leaf)
    intermediates = [parse_der_certificate(issuer.issuing_der)]
    try:
        policy.build_server_verifier(subject).verify(certificate, intermediates)
        policy.build_client_verifier().verify(certificate, intermediates)
    except VerificationError as error:
        raise KeyRejectedError(
            f"peers would reject certificates issued with this key: {error}"
        ) from None


def read_certificate_not_after(der: bytes) -> UnixSeconds:
    """Return the notAfter time of a DER certificate."""
    return UnixSeconds(int(x509.load_der_x509_certificate(der).not_valid_after_utc.timestamp()))
