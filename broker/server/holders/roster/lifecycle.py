"""Member lifecycle: leaving, reinstating a revoked name, renaming, changing SANs and renewing.

A renamed member keeps its current certificate, available on disk under both names, until it gets
one for the new name. The new name is repeated in every heartbeat reply, so a failed rename is
retried.

Invariant: a member accepts a new name only from a statement signed by the issuing key, which
includes its member ID and a journal position. A replayed reply, or one from an attacker with the
primary's stolen certificate, therefore cannot rename it.
"""

import os
import secrets
from pathlib import Path

from cryptography import x509
from msgspec.structs import replace

from broker.common import errors, path_checks
from broker.common.clock import boottime_ms
from broker.common.runtime.files import fsync_directory
from broker.common.runtime.log_events import EventName
from broker.common.runtime.logs import log
from broker.common.sentences import Command
from broker.server.authority.names import domain_grants, host_domain
from broker.server.authority.names.name_registry import require_member_names_unused
from broker.server.authority.revocation.record import record_revocation
from broker.server.cluster.failover.gossip import verify_signed_member_name
from broker.server.cluster.failover.role import restore_election_from_saved_state
from broker.server.engine.core.batch import Batch
from broker.server.engine.core.caller import Caller
from broker.server.engine.core.handler import handler
from broker.server.engine.node.endpoints import get_mesh_domain
from broker.server.engine.node.membership import write_membership
from broker.server.engine.peers.peer_auth import authorize_member
from broker.server.holders.enrollment import name_conflicts
from broker.server.holders.renewal_scheduling import local_retry
from broker.server.holders.roster.member_views import build_member_summary
from broker.server.holders.roster.state import RosterState
from broker.server.ledger.rows import MemberRow, MeshRow
from broker.server.rules.pki.authority import pem_to_der
from broker.server.rules.pki.chain import parse_der_certificate
from broker.server.rules.pki.profile import parse_ip_san
from broker.server.rules.pki.signed_statements import sign_host_name_statement
from broker.server.rules.policy.names import (
    MDNS_DOMAIN,
    canonicalize_sans,
    make_host_domain_name,
    make_tls_server_name,
    validate_host_name_syntax,
    validate_joining_host_name,
)
from broker.server.rules.policy.rules import build_policy_allowed_host_sans, require_sans_allowed
from broker.wire.base import Ack
from broker.wire.cluster.signed_statements import MemberNameStatement, SignedMemberName
from broker.wire.codec import decode_untagged_struct, encode_untagged_struct
from broker.wire.events import RoleChanged, WorkAvailable
from broker.wire.hostname import truncate_name_with_hash_suffix
from broker.wire.hosts import roster as wire
from broker.wire.ids import Service
from broker.wire.journal.facts import (
    MemberRenamed,
    MemberRevoked,
    RenewalRequested,
    RevokedHostNameUnblocked,
)
from broker.wire.node import Membership
from broker.wire.reasons import Reason

LOCAL_NAME = "name"


ARCHIVED_NAME_LENGTH_MAX = 200
"""Leaves room for a suffix within the 255-byte limit on file names."""


CERTIFICATE_READ_ERRORS = (OSError, ValueError, errors.MeshError, x509.ExtensionNotFound)


def sign_new_name_for_renamed_member(
    roster: RosterState, member: MemberRow, request: wire.RecordHeartbeat
) -> SignedMemberName | None:
    """Return a signed statement of a renamed member's new name, if it still uses the old.

    The old name may appear in either its certificate or its heartbeat.
    """
    issuer = roster.authority.keys.issuer
    membership = roster.node.membership
    reported_names = {request.peer.host, request.endpoint.host if request.endpoint else member.host}
    if (
        not roster.node.is_active_primary
        or issuer is None
        or membership is None
        or reported_names == {member.host}
    ):
        return None
    head = roster.ledger.head
    statement = MemberNameStatement(
        membership.mesh_id, member.member_id, member.host, head.term, head.sequence
    )
    return sign_host_name_statement(issuer, statement)


def apply_primary_signed_host_rename(
    roster: RosterState, batch: Batch, signed: SignedMemberName | None
) -> None:
    """Rename this node as the primary's signed statement says, and request a certificate.

    `signed` is None if the name is unchanged. The change takes effect after the batch commits.
    """
    membership = roster.node.membership
    # Key holders are identified by name and are never renamed.
    if signed is None or membership is None or roster.node.role != "member":
        return
    try:
        statement = verify_signed_member_name(roster.failover, signed)
    except errors.ClaimRejectedError as error:
        log(EventName.ROSTER_REJECTED, reason=f"rejected a new name for this host: {error.detail}")
        return
    if statement.member_id != membership.member_id:
        return
    version = (statement.term, statement.sequence)
    host = statement.host
    if host != membership.host:
        if version > _get_journal_position_of_last_rename(roster):
            batch.set_node_local_value(LOCAL_NAME, encode_untagged_struct(statement))
            _rename_local_node_after_commit(roster, batch, membership, host)
    elif (
        roster.node.own_certificate.present
        and not roster.renewal.force_renewal
        and not _live_cert_matches_own_host_name(roster, membership)
    ):
        _force_own_certificate_renewal(roster, batch)


def _get_journal_position_of_last_rename(roster: RosterState) -> tuple[int, int]:
    """Return the journal position of the last rename that this node applied."""
    raw = roster.ledger.get_local_value(LOCAL_NAME)
    if raw is None:
        return (0, 0)
    statement = decode_untagged_struct(raw, MemberNameStatement)
    return (statement.term, statement.sequence)


def symlink_renamed_certificate_directory(root: Path, old: str, new: str) -> None:
    """Symlink `new` to the certificate directory of `old`, moving anything already there aside.

    Creating a symlink is atomic, so neither name is ever without a certificate, and services
    configured with the old path keep working.
    """
    store = (root / old).resolve()
    link = root / new
    if not path_checks.is_dir(store) or link.resolve() == store:
        return
    if os.path.lexists(link):
        link.rename(
            root / f"{truncate_name_with_hash_suffix(new, ARCHIVED_NAME_LENGTH_MAX)}"
            f".aside-{secrets.token_hex(4)}"
        )
    link.symlink_to(store.name)
    fsync_directory(root)


def _rename_local_node_after_commit(
    roster: RosterState, batch: Batch, membership: Membership, host: str
) -> None:
    try:
        # The name becomes a directory name, so validate it even though the primary signed it.
        name = make_tls_server_name(validate_host_name_syntax(host), get_mesh_domain(membership))
    except errors.NameNotAllowedError:
        return
    batch.after_commit.append(lambda: _apply_new_host_name(roster, host, name))
    batch.publish(RoleChanged(roster.node.role, roster.node.term))
    batch.publish(WorkAvailable(Service.RENEWAL))


def _apply_new_host_name(roster: RosterState, host: str, name: str) -> None:
    """Apply the new name on disk, then in memory."""
    node = roster.node
    assert node.membership is not None
    # Reread the membership: a bundle in the same batch may have changed the trusted roots.
    before = node.host
    renamed = replace(node.membership, host=host, server_name=name)
    try:
        symlink_renamed_certificate_directory(roster.paths.certificates, before, renamed.host)
        write_membership(roster.paths, renamed)
    except OSError as error:
        log(EventName.STORAGE_FAILED, detail=f"cannot rename this host to {renamed.host}: {error}")
        return
    node.update_membership(renamed)
    restore_election_from_saved_state(roster.failover, boottime_ms())
    roster.renewal.force_renewal_and_clear_failure()
    log(EventName.MEMBER_RENAMED, before=before, host=renamed.host)


def _force_own_certificate_renewal(roster: RosterState, batch: Batch) -> None:
    """Force a renewal. An earlier attempt for the new name may have failed or been interrupted."""
    roster.renewal.request_forced_renewal()
    batch.on_rollback.append(roster.renewal.cancel_forced_renewal)
    batch.publish(WorkAvailable(Service.RENEWAL))


def _live_cert_matches_own_host_name(roster: RosterState, membership: Membership) -> bool:
    """Return whether the live certificate has this node's name, or True if it is unreadable."""
    live = roster.paths.certificates / membership.host / "live" / "cert.pem"
    try:
        leaf = parse_der_certificate(pem_to_der(live.read_text(encoding="ascii")))
        names = leaf.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except CERTIFICATE_READ_ERRORS:
        return True
    return membership.server_name in names.get_values_for_type(x509.DNSName)


@handler(by=Service.GATEWAY, remembered=True)
def leave_mesh(roster: RosterState, batch: Batch, caller: Caller, request: wire.LeaveMesh) -> Ack:
    """Revoke a member at its own request and free its name.

    Raises:
        ConflictError: The member is a key holder and must be removed as a standby first.
    """
    roster.node.require_active_primary_role()
    member = authorize_member(roster.node, batch, caller, request.peer)
    try:
        name_conflicts.reject_replacing_key_holder(member)
    except errors.AlreadyEnrolledError as error:
        raise errors.ConflictError(error.detail, hint=error.marked_hint) from None
    fact = MemberRevoked(member.member_id, member.host, "left at its own request", "left")
    record_revocation(roster.ledger, batch, fact, member.host)
    return Ack()


@handler(by=Service.CONSOLE, remembered=True, decision=True)
def unblock_revoked_host_name(
    roster: RosterState, batch: Batch, caller: Caller, request: wire.ReinstateMember
) -> Ack:
    """Free a revoked member's name for reuse by a new identity.

    Raises:
        ConflictError: The name is in use, was never used, or is already free.
    """
    roster.node.require_active_primary_role()
    roster.node.require_no_other_primary_possible(caller.now_ms)
    host = request.host
    if roster.ledger.member_by_host(host) is not None:
        raise errors.ConflictError(f"{host} is an active host and does not need to be reinstated")
    if roster.ledger.find_latest_member_by_host(host) is None:
        raise errors.ConflictError(
            f"no host has ever been named {host!r}", hint=Command("certmesh host list")
        )
    revocation = roster.ledger.find_revocation_blocking_host_name(host)
    if revocation is None:
        raise errors.ConflictError(
            f"the name {host} is already free",
            hint=Command(f"certmesh invite create {host}"),
            already=True,
        )
    batch.append(RevokedHostNameUnblocked(host, revocation.member_id), request.operator)
    return Ack()


@handler(by=Service.CONSOLE, remembered=True, decision=True)
def rename_member(
    roster: RosterState, batch: Batch, caller: Caller, request: wire.RenameMember
) -> wire.MemberView:
    """Rename a member. It learns the new name from its next heartbeat reply.

    Raises:
        NotFoundError: There is no active member with that name.
        NameNotAllowedError: The new name is invalid, violates the policy, or is another's SAN.
        ConflictError: The new name is in use or revoked, or the member is a key holder.
    """
    mesh = roster.node.require_active_primary_role()
    roster.node.require_no_other_primary_possible(caller.now_ms)
    new = validate_joining_host_name(request.new_host, mesh.domain)
    is_absent = roster.ledger.member_by_host(request.host) is None
    if is_absent and roster.ledger.get_name_before_rename(new) == request.host:
        raise errors.ConflictError(
            f"{request.host} has already been renamed to {new}", already=True
        )
    member = require_active_member(roster, request.host)
    _reject_key_holder_rename(member)
    _check_host_name_free(roster, member, new)
    fact = _build_rename_record(mesh, member, new)
    require_sans_allowed(mesh.policy, mesh.domain, fact.sans)
    require_member_names_unused(
        roster.ledger, mesh, new, fact.sans, now=caller.now, before=member.host
    )
    sans = host_domain.add_name_if_free(roster.ledger, mesh, new, fact.sans, caller.now)
    fact = replace(fact, sans=sans)
    if not request.dry_run:
        batch.append(fact, request.operator)
    return _build_member_view(roster, caller, replace(member, host=new, sans=fact.sans))


@handler(by=Service.CONSOLE, remembered=True, decision=True)
def change_member_sans(
    roster: RosterState, batch: Batch, caller: Caller, request: wire.ChangeMemberSANs
) -> wire.MemberView:
    """Add or remove a member's SANs, and make its certificate due for renewal immediately.

    Raises:
        NotFoundError: There is no active member with that name.
        NameNotAllowedError: A name violates the policy or is in use, or there are too many.
        ConflictError: Nothing would change, or the member's server name would be removed.
    """
    mesh = roster.node.require_active_primary_role()
    roster.node.require_no_other_primary_possible(caller.now_ms)
    member = require_active_member(roster, request.host)
    sans = _apply_san_changes(member, request)
    require_sans_allowed(mesh.policy, mesh.domain, sans)
    if added := [san for san in sans if san not in member.sans]:
        require_member_names_unused(roster.ledger, mesh, member.host, added, now=caller.now)
    new = set(sans) - {*member.sans, *member.endpoint.addresses}
    name_conflicts.check_addresses_unused(roster.enrollment, member.host, new, caller.now)
    if not request.dry_run:
        fact = MemberRenamed(member.member_id, member.host, member.host, sans, member.endpoint)
        batch.append(fact, request.operator)
        start_renewal(roster, batch, member)
    return _build_member_view(roster, caller, replace(member, sans=sans))


@handler(by=Service.CONSOLE, remembered=True, forward=True)
def request_member_renewal(
    roster: RosterState, batch: Batch, caller: Caller, request: wire.RequestMemberRenewal
) -> wire.MemberView:
    """Make a member's certificate due now.

    Raises:
        ConflictError: It is due already, or has expired.
    """
    roster.node.require_active_primary_role()
    member = require_active_member(roster, request.host)
    found = roster.ledger.certificate(member.current_serial)
    if found is None or found[1].not_after <= caller.now:
        raise errors.ConflictError(
            f"{member.host} has no valid certificate, so the CA cannot start a renewal",
            hint=Command("certmesh doctor", on=member.host),
        )
    if found[1].renew_at <= caller.now:
        raise errors.ConflictError(f"the renewal of {member.host} is already due", already=True)
    batch.append(RenewalRequested(member.member_id, member.current_serial), request.operator)
    start_renewal(roster, batch, member)
    return _build_member_view(roster, caller, member)


def start_renewal(roster: RosterState, batch: Batch, member: MemberRow) -> None:
    """Wake the renewal workers for a member that the journal has just made due."""
    batch.after_commit.append(
        lambda: roster.renewal.rate_limiter.make_next_renewal_ca_initiated(member.member_id)
    )
    if member.host == roster.node.host:
        local_retry.request_renewal(roster.renewal, batch, member.current_serial)
    batch.publish(WorkAvailable(Service.RENEWAL))


def require_active_member(roster: RosterState, host: str) -> MemberRow:
    member = roster.ledger.member_by_host(host)
    if member is None:
        raise errors.NotFoundError(
            f"no active host named {host!r}", hint=Command("certmesh host list")
        )
    return member


def _build_member_view(roster: RosterState, caller: Caller, member: MemberRow) -> wire.MemberView:
    certificate = roster.ledger.certificate(member.current_serial)
    line = build_member_summary(roster, member, certificate[1] if certificate else None, caller.now)
    below = domain_grants.describe(roster.ledger, member)
    return wire.MemberView(member=replace(line, sans=member.sans), certificates=(), below=below)


def _apply_san_changes(member: MemberRow, request: wire.ChangeMemberSANs) -> tuple[str, ...]:
    """Return the member's SANs after the requested change, in their original order."""
    add, remove = map(canonicalize_sans, (request.add, request.remove))
    if member.endpoint.server_name in remove:
        raise errors.ConflictError(
            f"cannot remove {member.endpoint.server_name}: other hosts use it to reach "
            f"{member.host}",
            hint=Command(f"certmesh host rename {member.host} NEW"),
        )
    remaining = [name for name in member.sans if name not in remove]
    names = tuple(dict.fromkeys((*remaining, *add)))
    if names == member.sans:
        raise errors.ConflictError(
            f"{member.host} already has these names: {', '.join(names)}", already=True
        )
    return names


def _reject_key_holder_rename(member: MemberRow) -> None:
    """Reject renaming a key holder.

    Leader heartbeats, role reports and key packages use its name.
    """
    try:
        name_conflicts.reject_replacing_key_holder(member)
    except errors.AlreadyEnrolledError as error:
        raise errors.ConflictError(
            f"{error.detail}; key holders cannot be renamed",
            hint=t"{error.marked_hint}; then rename it as a plain member",
            reason=Reason.MEMBER_IS_KEY_HOLDER,
        ) from None


def _check_host_name_free(roster: RosterState, member: MemberRow, new: str) -> None:
    if new == member.host:
        raise errors.ConflictError(f"the host is already named {new}", already=True)
    if roster.ledger.member_by_host(new) is not None:
        raise errors.ConflictError(f"{new} is an active host", hint="choose another name")
    if roster.ledger.find_revocation_blocking_host_name(new) is not None:
        raise errors.ConflictError(
            f"the name {new} was revoked",
            hint=t"to free it: {Command(f'certmesh host reinstate {new}')}",
        )


def _build_rename_record(mesh: MeshRow, member: MemberRow, new: str) -> MemberRenamed:
    """Build the journal record for a rename, replacing only SANs derived from the old name."""
    derived = {
        make_tls_server_name(member.host, mesh.domain),
        f"{member.host}.{MDNS_DOMAIN}",
        make_host_domain_name(member.host, mesh.policy.host_domain),
        member.host,
    }
    # Older releases allowed an IP address as a host name. Keep it if the member still uses it.
    derived -= {address for address in member.endpoint.addresses if parse_ip_san(address)}
    remaining = [san for san in member.sans if san not in derived]
    name = make_tls_server_name(new, mesh.domain)
    return MemberRenamed(
        member_id=member.member_id,
        before=member.host,
        host=new,
        sans=build_policy_allowed_host_sans(mesh.policy, new, mesh.domain, (), remaining),
        endpoint=replace(member.endpoint, host=new, server_name=name),
    )
