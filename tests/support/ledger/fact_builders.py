"""Builders and Hypothesis strategies for the journal records used in ledger tests."""

import hashlib

from hypothesis import strategies as st

from broker.common.units import UnixSeconds
from broker.wire.codec import encode_journal_record
from broker.wire.ids import Role, ServedState
from broker.wire.journal import facts
from broker.wire.journal.facts import AnyFact
from broker.wire.node import NodeEndpoint

NOW = UnixSeconds(1_700_000_000)
DAY_S = 86_400


def endpoint(host: str, port: int = 7643) -> NodeEndpoint:
    """Return a loopback endpoint for `host`."""
    return NodeEndpoint(host, ("127.0.0.1",), port - 1, port, f"{host}.lab.internal")


def mesh_created() -> facts.MeshCreated:
    """Return the `MeshCreated` record that starts every journal."""
    return facts.MeshCreated(
        mesh_id="aa",
        name="lab",
        domain="lab.internal",
        pin="cc",
        enrollment_open=False,
        approval=True,
        names=("lab.internal",),
        networks=("127.0.0.0/8",),
    )


def member_joined(
    host: str, member_id: str, role: Role = "member", approval_id: str = ""
) -> facts.MemberJoined:
    """Return the journal record of `host` joining by invite."""
    return facts.MemberJoined(
        member_id=member_id,
        host=host,
        sans=(f"{host}.lab.internal",),
        role=role,
        endpoint=endpoint(host),
        method="invite",
        approval_id=approval_id,
    )


def _key_hash_for_serial(serial: str) -> str:
    return hashlib.sha256(serial.encode()).hexdigest()


def certificate_issued(
    member_id: str, serial: str, not_before: int = NOW
) -> facts.CertificateIssued:
    """Return a member's first certificate, valid for 30 days and due after 20."""
    return facts.CertificateIssued(
        member_id=member_id,
        serial=serial,
        key_hash=_key_hash_for_serial(serial),
        not_before=UnixSeconds(not_before),
        not_after=UnixSeconds(not_before + 30 * DAY_S),
        renew_at=UnixSeconds(not_before + 20 * DAY_S),
        certificate=b"der of " + serial.encode(),
    )


def certificate_renewed(
    member_id: str, serial: str, replaces: str, not_before: int = NOW
) -> facts.CertificateRenewed:
    """Return a renewal that replaces the certificate with serial `replaces`."""
    first = certificate_issued(member_id, serial, not_before)
    return facts.CertificateRenewed(
        member_id=member_id,
        serial=serial,
        key_hash=first.key_hash,
        not_before=first.not_before,
        not_after=first.not_after,
        renew_at=first.renew_at,
        certificate=first.certificate,
        replaces=replaces,
    )


def make_member_revoked_record(member_id: str, host: str = "web1") -> facts.MemberRevoked:
    """Return the journal record of a member being revoked as stolen."""
    return facts.MemberRevoked(member_id=member_id, host=host, reason="stolen")


def make_member_renamed_record(member_id: str, before: str, host: str) -> facts.MemberRenamed:
    """Return the journal record of a member being renamed from `before` to `host`."""
    sans = (f"{host}.lab.internal",)
    return facts.MemberRenamed(member_id, before, host, sans, endpoint(host))


def make_invite_created_record(invite_id: str, host: str = "web1") -> facts.InviteCreated:
    """Return an invite that is valid for one day."""
    return facts.InviteCreated(
        invite_id=invite_id, host=host, sans=(), expires_at=UnixSeconds(NOW + DAY_S)
    )


def make_approval_requested_record(
    approval_id: str, host: str = "web1", expires_at: int = NOW + 600
) -> AnyFact:
    """Return a TOTP join that is waiting for approval."""
    return facts.ApprovalRequested(
        approval_id=approval_id,
        host=host,
        sans=(f"{host}.lab.internal", "10.0.0.9"),
        csr=b"csr",
        key_hash="ee",
        ticket_hash="ff",
        method="totp",
        source="10.0.0.9",
        words=("apple", "river", "stone", "cloud"),
        addresses=("10.0.0.9",),
        mesh_port=7643,
        enroll_port=7642,
        expires_at=UnixSeconds(expires_at),
        invite_id="ab",
    )


def make_failover_promoted_record(member_id: str, host: str = "web1") -> facts.FailoverPromoted:
    """Return the promotion that starts a term."""
    return facts.FailoverPromoted(member_id, host, "silence", "heartbeats stopped")


def make_origin_timestamp(term: int, sequence: int) -> UnixSeconds:
    """Return a timestamp for a journal entry written on another node.

    It is before `NOW`, and increases with `term` and `sequence`.
    """
    return UnixSeconds(NOW - 1_000 + 100 * term + sequence)


def make_guest_created_record(
    guest_id: str, label: str = "printer", *names: str, host_id: str = ""
) -> facts.GuestCreated:
    """Return the journal record that registers a guest, a certificate holder without a node.

    Its names default to `LABEL.home.arpa`.
    """
    granted = names or (f"{label}.home.arpa",)
    return facts.GuestCreated(guest_id, label, granted, "server", 365 * DAY_S, host_id)


def make_guest_certified_record(
    guest_id: str, serial: str, *names: str, not_before: int = NOW
) -> facts.GuestCertificateIssued:
    """Return the journal record of a one-year certificate issued to a non-member (guest)."""
    return facts.GuestCertificateIssued(
        guest_id=guest_id,
        label="printer",
        serial=serial,
        key_hash=_key_hash_for_serial(serial),
        names=names or ("printer.home.arpa",),
        not_before=UnixSeconds(not_before),
        not_after=UnixSeconds(not_before + 365 * DAY_S),
        certificate=b"der of " + serial.encode(),
        way="csr",
    )


def make_guest_changed_record(guest_id: str, *names: str) -> facts.GuestNamesChanged:
    """Return the journal record of a guest's names being replaced."""
    return facts.GuestNamesChanged(guest_id, "printer", names, 90 * DAY_S)


def make_guest_revoked_record(guest_id: str, serial: str = "") -> facts.GuestRevoked:
    """Return the revocation of a guest, or of only one certificate if `serial` is given."""
    return facts.GuestRevoked(guest_id, "printer", "sold", serial)


def make_merged_record(
    fact: AnyFact, term: int, sequence: int, node: str = "boreas"
) -> facts.RecordMergedFromFormerPrimary:
    """Wrap `fact` as an entry that a split-brain merge copied from the journal of `node`.

    The hash of the original entry depends only on its term, sequence and node.
    """
    origin = facts.RecordOrigin(
        term=term,
        sequence=sequence,
        node=node,
        incarnation="bb",
        at=make_origin_timestamp(term, sequence),
        actor="ann",
        hash=hashlib.sha256(f"{term} {sequence} {node}".encode()).hexdigest(),
    )
    return facts.RecordMergedFromFormerPrimary(
        origin, str(fact.__struct_config__.tag), encode_journal_record(fact)
    )


def make_merge_conflict_record(review_id: str, subject: str = "web1") -> facts.MergeConflict:
    """Return the journal record of a host name conflict found in a split-brain merge."""
    return facts.MergeConflict(review_id, "hostname", subject, "member a1", "member a2")


# Use few distinct values, so that random facts often overlap, repeat and conflict.
_members = st.sampled_from(("a1", "a2", "a3", "a4"))
_hosts = st.sampled_from(("db", "mail", "web1"))
_serials = st.sampled_from(tuple(f"{number:02x}" for number in range(12)))
_invites = st.sampled_from(("b1", "b2"))
_approvals = st.sampled_from(("c1", "c2"))
_reviews = st.sampled_from(("d1", "d2"))
_guests = st.sampled_from(("91", "92"))
_guest_serials = st.sampled_from(("a1", "a2", "a3"))
_names = st.sampled_from(("tv.home.arpa", "fax.home.arpa", "*.apps.home.arpa"))
_keys = st.sampled_from(("", "e1", "e2"))
_times = st.integers(min_value=NOW, max_value=NOW + 90 * DAY_S)
_roles: st.SearchStrategy[Role] = st.sampled_from(("member", "standby", "primary"))
_served: st.SearchStrategy[ServedState] = st.sampled_from(("served", "installed", "failed"))

direct_fact: st.SearchStrategy[AnyFact] = st.one_of(
    st.builds(mesh_created),
    st.builds(facts.AuthorityUnlocked, st.just("passphrase")),
    st.builds(facts.AuthorityUnlockFailed, st.just("passphrase")),
    st.builds(facts.AuthorityLocked),
    st.builds(facts.EnrollmentOpened, st.booleans()),
    st.builds(facts.EnrollmentClosed),
    st.builds(make_invite_created_record, _invites, _hosts),
    st.builds(facts.InviteUsed, _invites, _members, st.just("dd")),
    st.builds(facts.InviteRevoked, _invites),
    st.builds(facts.TOTPStepUsed, st.integers(min_value=0, max_value=3), _keys),
    st.builds(facts.JoinRefused, _hosts, st.just("10.0.0.7"), st.just("throttled"), st.booleans()),
    st.builds(make_approval_requested_record, _approvals, _hosts, _times),
    st.builds(facts.ApprovalGranted, _approvals, st.just("ann")),
    st.builds(facts.ApprovalDenied, _approvals, st.just("ann"), st.just("no")),
    st.builds(facts.ApprovalExpired, _approvals),
    st.builds(member_joined, _hosts, _members, _roles, st.one_of(st.just(""), _approvals)),
    st.builds(member_joined, _hosts, _members),
    st.builds(
        facts.MemberEndpointOrKeyChanged,
        _members,
        st.builds(endpoint, _hosts, st.integers(1024, 1030)),
    ),
    st.builds(certificate_issued, _members, _serials, _times),
    st.builds(certificate_renewed, _members, _serials, _serials, _times),
    st.builds(facts.CertificateDeploymentReported, _members, _serials, _served, st.just("probe")),
    st.builds(facts.RenewalFailed, _members, st.sampled_from(("refused", "timeout"))),
    st.builds(make_member_revoked_record, _members, _hosts),
    st.builds(facts.PeerCertificateRejected, _hosts, _serials, st.just("revoked")),
    st.builds(facts.StandbyNominated, _members, _hosts),
    st.builds(facts.StandbyReady, _members, _hosts),
    st.builds(facts.StandbyRemoved, _members, _hosts, st.just("retired")),
    st.builds(make_failover_promoted_record, _members, _hosts),
    st.builds(facts.ProvisionalPrimaryConfirmed, _hosts, st.just("peer seen")),
    st.builds(facts.PrimarySteppedDown, _hosts, st.just("stopped"), _hosts),
    st.builds(make_merge_conflict_record, _reviews, _hosts),
    st.builds(facts.MergeConflictReviewed, _reviews),
    st.builds(
        make_guest_created_record, _guests, _hosts, _names, host_id=st.one_of(st.just(""), _members)
    ),
    st.builds(make_guest_changed_record, _guests, _names, _names),
    st.builds(make_guest_revoked_record, _guests, st.one_of(st.just(""), _guest_serials)),
    st.builds(make_guest_certified_record, _guests, _guest_serials, _names, not_before=_times),
)
"""Any journal record that a primary writes itself, as opposed to merging it."""

any_fact: st.SearchStrategy[AnyFact] = st.one_of(
    direct_fact,
    direct_fact,
    st.builds(make_merged_record, direct_fact, st.integers(0, 2), st.integers(1, 30)),
)
"""Any journal record, including merged ones in orders that no real merge would produce."""
