"""Handlers for invites, for opening and closing TOTP enrollment, and for TOTP secret rotation.

A new TOTP secret is held in memory for up to ten minutes until the operator confirms it with a
code. A typo, a lost phone or a restart before then leaves the old secret active. The secret is
stored only in encrypted form.
"""

import hashlib

from msgspec.structs import replace

from broker.common import errors
from broker.common.display.formatting import format_datetime, short_id
from broker.common.runtime.log_events import EventName
from broker.common.runtime.logs import log
from broker.common.sentences import Command
from broker.common.units import Millis, UnixSeconds
from broker.server.authority.keys.state import TOTP_ROTATION_TTL_MS, PendingTOTPRotation
from broker.server.authority.names import domain_grants, owners
from broker.server.authority.names.name_registry import require_member_names_unused
from broker.server.authority.revocation.record import record_revocation
from broker.server.cluster.replication import key_custody, theft_reviews
from broker.server.engine.core.batch import Batch
from broker.server.engine.core.caller import Caller
from broker.server.engine.core.handler import handler
from broker.server.engine.node.endpoints import get_primary_endpoint
from broker.server.holders.enrollment import name_conflicts, reusable, wrong_codes
from broker.server.holders.enrollment.state import EnrollmentState
from broker.server.ledger.features.reusable_invites import ReusableInviteRow
from broker.server.ledger.rows import InviteRow, MemberRow, MeshRow
from broker.server.rules.pki import totp
from broker.server.rules.policy.names import canonicalize_sans, validate_joining_host_name
from broker.server.rules.policy.rules import build_policy_allowed_host_sans, require_sans_allowed
from broker.wire.base import Ack
from broker.wire.hosts import enrollment as wire
from broker.wire.hosts.invite import is_pattern
from broker.wire.ids import Service
from broker.wire.journal import facts
from broker.wire.node import NodeEndpoint

LISTED_MAX = 200
TTL_S_MAX = 366 * 86_400
"""Maximum invite lifetime. It also keeps expiry dates within the range that all readers accept."""


@handler(by=Service.CONSOLE, remembered=True, decision=True)
def create_invite(
    enrollment: EnrollmentState, batch: Batch, caller: Caller, request: wire.CreateInvite
) -> wire.InviteView:
    """Create a single-use invite for one host name, or a reusable one for a pattern."""
    mesh = enrollment.node.require_active_primary_role()
    ledger = enrollment.ledger
    enrollment.node.require_no_other_primary_possible(caller.now_ms)
    if ledger.invite(request.secret_hash) or ledger.get_reusable_invite(request.secret_hash):
        raise errors.ConflictError("this invite already exists")
    ttl_s = min(request.ttl_s or enrollment.settings.enrollment.invite_ttl.s, TTL_S_MAX)
    if not request.uses and not is_pattern(request.host):
        return _create_single_use_invite(enrollment, batch, caller, mesh, request, ttl_s)
    if request.below:
        raise errors.MalformedMessageError(
            "a reusable invite cannot grant a domain",
            hint=t"grant it once the host has joined: "
            t"{Command('certmesh host names HOST --below DOMAIN')}",
        )
    fact = reusable.build_record(enrollment, mesh, request, caller.now, ttl_s)
    batch.append(fact, request.operator)
    row = ledger.get_reusable_invite(request.secret_hash)
    assert row is not None
    standbys = (holder for holder in ledger.list_ca_key_holders() if holder.role == "standby")
    return replace(
        _build_reusable_invite_view(enrollment, row, caller.now),
        standbys=tuple(holder.endpoint for holder in standbys),
    )


def _create_single_use_invite(
    enrollment: EnrollmentState,
    batch: Batch,
    caller: Caller,
    mesh: MeshRow,
    request: wire.CreateInvite,
    ttl_s: int,
) -> wire.InviteView:
    if request.networks or request.approve:
        raise errors.MalformedMessageError(
            "only a reusable invite can be limited to networks or require approval",
            hint=Command(f"certmesh invite create '{request.host[:63]}*' --uses 1"),
        )
    host = validate_joining_host_name(request.host, mesh.domain)
    extra_sans = canonicalize_sans(request.sans)
    require_sans_allowed(
        mesh.policy,
        mesh.domain,
        build_policy_allowed_host_sans(mesh.policy, host, mesh.domain, (), extra_sans),
    )
    require_member_names_unused(enrollment.ledger, mesh, host, extra_sans, now=caller.now)
    name_conflicts.check_addresses_unused(enrollment, host, extra_sans, caller.now)
    person = owners.check_invite(enrollment.node, host, request.person, caller.now)
    below = domain_grants.parse(request.below)
    domain_grants.require_grantable(enrollment.node, below)
    member = enrollment.ledger.member_by_host(host)
    if member is not None and not request.rejoin:
        _require_domains_granted(enrollment, member, below)
    _check_host_name_free_or_rejoinable(member, extra_sans, rejoin=request.rejoin)
    fact = facts.InviteCreated(
        invite_id=request.secret_hash,
        host=host,
        sans=extra_sans,
        expires_at=UnixSeconds(caller.now + ttl_s),
        rejoin=request.rejoin,
        person=person,
        below=below,
        typed_name=owners.get_typed_name(request.person),
    )
    batch.append(fact, request.operator)
    row = enrollment.ledger.invite(request.secret_hash)
    assert row is not None
    return _build_invite_view(enrollment, row, caller.now)


@handler(by=Service.CONSOLE, reads=True)
def list_invites(
    enrollment: EnrollmentState, _batch: Batch, caller: Caller, request: wire.ListInvites
) -> wire.InviteListView:
    """Return the newest invites. Reusable ones that are in force come first, however old."""
    enrollment.node.require_key_holder_role()
    ledger = enrollment.ledger
    limit = min(request.limit, LISTED_MAX)
    now = caller.now
    in_force = ledger.list_reusable_invites_in_force(now)
    ended = [row for row in ledger.list_reusable_invites(limit) if row not in in_force]
    others: list[InviteRow | ReusableInviteRow] = [*ledger.invites(limit), *ended]
    others.sort(key=lambda row: row.created_at, reverse=True)
    return wire.InviteListView(
        tuple(
            _build_invite_view(enrollment, row, now)
            if isinstance(row, InviteRow)
            else _build_reusable_invite_view(enrollment, row, now)
            for row in (*in_force, *others)[:limit]
        )
    )


@handler(by=Service.CONSOLE, remembered=True, decision=True)
def revoke_invite(
    enrollment: EnrollmentState, batch: Batch, _caller: Caller, request: wire.RevokeInvite
) -> Ack:
    """Revoke a reusable or unused invite, given its ID or an unambiguous prefix."""
    enrollment.node.require_active_primary_role()
    invite = _find_invite(enrollment, request.invite_id)
    if isinstance(invite, ReusableInviteRow):
        if invite.is_revoked:
            raise errors.ConflictError("this invite is already revoked", already=True)
        if not request.dry_run:
            _revoke_reusable_invite(enrollment, batch, invite, request.operator)
        return Ack()
    if invite.state != "open":
        raise errors.ConflictError(
            f"this invite is already {invite.state}", already=invite.state == "revoked"
        )
    if not request.dry_run:
        batch.append(facts.InviteRevoked(invite.invite_id), request.operator)
    return Ack()


@handler(by=Service.CONSOLE, remembered=True, decision=True)
def revoke_invite_with_members(
    enrollment: EnrollmentState,
    batch: Batch,
    _caller: Caller,
    request: wire.RevokeInviteWithMembers,
) -> wire.InviteRevocation:
    """Revoke a reusable invite and the active members that it enrolled.

    Raises:
        ConflictError: The invite is single-use, or it enrolled this primary.
    """
    enrollment.node.require_active_primary_role()
    ledger = enrollment.ledger
    invite = _find_invite(enrollment, request.invite_id)
    if isinstance(invite, InviteRow):
        raise errors.ConflictError(
            f"the invite for {invite.host} is not reusable",
            hint=Command(f"certmesh host revoke {invite.host}"),
        )
    joined = (ledger.member(one) for one, _ in ledger.list_invite_redemptions(invite.invite_id))
    members = [member for member in joined if member is not None and member.state == "active"]
    if any(member.host == enrollment.node.host for member in members):
        raise errors.ConflictError(
            f"this invite enrolled {enrollment.node.host}, and the primary cannot revoke itself",
            hint=t"omit --members, or hand over first: "
            t"{Command('certmesh standby step-down', on=enrollment.node.host, host_last=True)}",
        )
    if not request.dry_run:
        if not invite.is_revoked:
            _revoke_reusable_invite(enrollment, batch, invite, request.operator)
        reason = request.reason or f"its invite {short_id(invite.invite_id)} was revoked"
        for member in members:
            fact = facts.MemberRevoked(member.member_id, member.host, reason)
            record_revocation(ledger, batch, fact, request.operator)
            theft_reviews.open_if_stolen(
                enrollment.node, batch, member.member_id, reason, request.operator
            )
    return wire.InviteRevocation(
        invite_id=invite.invite_id,
        members=tuple(sorted(member.host for member in members)),
        key_holders=tuple(m.host for m in members if key_custody.has_trusted_key(ledger, m)),
        changed=bool(members) or not invite.is_revoked,
    )


def _find_invite(enrollment: EnrollmentState, prefix: str) -> InviteRow | ReusableInviteRow:
    ledger = enrollment.ledger
    matches: list[InviteRow | ReusableInviteRow] = [
        *ledger.find_invites_by_id_prefix(prefix),
        *ledger.find_reusable_invites(prefix),
    ]
    if not prefix or len(matches) != 1:
        raise errors.NotFoundError("invite not found", hint=Command("certmesh invite list"))
    return matches[0]


def _revoke_reusable_invite(
    enrollment: EnrollmentState, batch: Batch, invite: ReusableInviteRow, operator: str
) -> None:
    """Revoke the invite, and deny the joins that wait for approval with it."""
    record_revocation(enrollment.ledger, batch, facts.InviteRevoked(invite.invite_id), operator)
    for approval_id in enrollment.ledger.list_pending_approvals_of_invite(invite.invite_id):
        enrollment.deferred_by.pop(approval_id, None)
        batch.append(
            facts.ApprovalDenied(approval_id, operator, "its invite was revoked"), operator
        )


@handler(by=Service.CONSOLE, reads=True)
def get_enrollment_status(
    enrollment: EnrollmentState, _batch: Batch, _caller: Caller, _request: wire.GetEnrollmentStatus
) -> wire.EnrollmentView:
    """Return whether TOTP enrollment is open and whether it requires approval."""
    return _describe_enrollment(enrollment)


def _describe_enrollment(enrollment: EnrollmentState) -> wire.EnrollmentView:
    mesh = enrollment.node.require_key_holder_role()
    ledger = enrollment.ledger
    return wire.EnrollmentView(
        open=mesh.enrollment_open,
        approval=mesh.approval or wrong_codes.is_limit_reached(ledger),
        wrong_codes=ledger.count_wrong_codes(),
    )


@handler(by=Service.CONSOLE, remembered=True, decision=True)
def open_or_close_totp_enrollment(
    enrollment: EnrollmentState, batch: Batch, caller: Caller, request: wire.SetTOTPEnrollmentOpen
) -> wire.EnrollmentView:
    """Open or close TOTP enrollment. Nothing is written if it is already in that state."""
    mesh = enrollment.node.require_active_primary_role()
    enrollment.node.require_no_other_primary_possible(caller.now_ms)
    if request.reset and not request.open:
        raise errors.MalformedMessageError(
            "wrong codes are reset only when enrollment is opened", hint="omit reset, or set open"
        )
    resets = request.reset and enrollment.ledger.count_wrong_codes() > 0
    if resets or mesh.enrollment_open != request.open:
        fact = facts.EnrollmentOpened(resets) if request.open else facts.EnrollmentClosed()
        batch.append(fact, request.operator)
    return _describe_enrollment(enrollment)


def _require_domains_granted(
    enrollment: EnrollmentState, member: MemberRow, below: tuple[str, ...]
) -> None:
    """Keep an invite for a host that has joined from counting as done while it lacks a domain."""
    granted = domain_grants.find(enrollment.ledger, member)
    if missing := [domain for domain in below if domain not in granted]:
        options = " ".join(f"--below {domain}" for domain in missing)
        raise errors.AlreadyEnrolledError(
            f"{member.host} is already an active host, but was not granted {', '.join(missing)}",
            hint=Command(f"certmesh host names {member.host} {options}"),
        )


def _check_host_name_free_or_rejoinable(
    member: MemberRow | None, extra_sans: tuple[str, ...], *, rejoin: bool
) -> None:
    """Reject an invite for a host name in use, unless `rejoin` is set to replace that member.

    Raises:
        AlreadyEnrolledError: `rejoin` is not set, or the member is a key holder.
    """
    if member is None:
        return
    if rejoin:
        name_conflicts.reject_replacing_key_holder(member)
        return
    missing = [name for name in extra_sans if name not in member.sans]
    add_options = " ".join(f"--add {name}" for name in missing)
    raise errors.AlreadyEnrolledError(
        f"{member.host} is already an active host"
        + (f", but its certificate does not include {', '.join(missing)}" if missing else ""),
        hint=Command(f"certmesh host names {member.host} {add_options}")
        if missing
        else (
            t"{Command(f'certmesh invite create {member.host} --rejoin')}, if the machine was "
            t"rebuilt"
        ),
        already=not missing,
    )


def _build_invite_view(
    enrollment: EnrollmentState, row: InviteRow, now: UnixSeconds
) -> wire.InviteView:
    mesh = enrollment.node.require_key_holder_role()
    expired = row.state == "open" and row.expires_at <= now
    return wire.InviteView(
        invite_id=row.invite_id,
        host=row.host,
        sans=row.sans,
        expires_at=UnixSeconds(row.expires_at),
        state="expired" if expired else row.state,
        pin=mesh.pin,
        mesh_id=mesh.mesh_id,
        primary=_get_primary(enrollment),
        rejoin=row.rejoin,
        person=row.person,
        below=row.below,
    )


def _build_reusable_invite_view(
    enrollment: EnrollmentState, row: ReusableInviteRow, now: UnixSeconds
) -> wire.InviteView:
    mesh = enrollment.node.require_key_holder_role()
    used = enrollment.ledger.count_invite_uses(row.invite_id, now)
    state = "used" if used >= row.uses else "expired" if row.expires_at <= now else "open"
    return wire.InviteView(
        invite_id=row.invite_id,
        host=row.pattern,
        sans=(),
        expires_at=row.expires_at,
        state="revoked" if row.is_revoked else state,
        pin=mesh.pin,
        mesh_id=mesh.mesh_id,
        primary=_get_primary(enrollment),
        rejoin=row.rejoin,
        uses=row.uses,
        used=used,
        networks=row.networks,
        approve=row.approve,
        person=row.person,
    )


def _get_primary(enrollment: EnrollmentState) -> NodeEndpoint:
    assert enrollment.node.membership is not None
    return get_primary_endpoint(enrollment.node) or enrollment.node.membership.primary


@handler(by=Service.CONSOLE, decision=True)
def start_totp_rotation(
    enrollment: EnrollmentState, _batch: Batch, caller: Caller, _request: wire.StartTOTPRotation
) -> wire.TOTPRotationView:
    """Generate and return a new TOTP secret, discarding any earlier unconfirmed one.

    Raises:
        CALockedError: The CA is locked, so the secret could not be encrypted.
    """
    mesh = enrollment.node.require_active_primary_role()
    enrollment.authority.get_unlocked_issuer_or_raise()
    enrollment.node.require_no_other_primary_possible(caller.now_ms)
    secret = enrollment.core.random_bytes(totp.SECRET_BYTES)
    enrollment.authority.keys.rotation = PendingTOTPRotation(
        secret, Millis(caller.now_ms + TOTP_ROTATION_TTL_MS)
    )
    return wire.TOTPRotationView(
        totp_uri=totp.build_otpauth_uri(secret, f"{mesh.name} {format_datetime(caller.now)}"),
        totp_key=totp.format_totp_key(secret),
        ttl_s=TOTP_ROTATION_TTL_MS // 1000,
    )


@handler(by=Service.CONSOLE, remembered=True, decision=True)
def finish_totp_rotation(
    enrollment: EnrollmentState, batch: Batch, caller: Caller, request: wire.FinishTOTPRotation
) -> wire.EnrollmentView:
    """Activate the new TOTP secret after verifying, and consuming, one of its codes.

    Raises:
        ConflictError: No rotation is pending, or it has expired.
        BadCredentialError: The code does not match. The rotation stays pending.
    """
    mesh = enrollment.node.require_active_primary_role()
    enrollment.authority.get_unlocked_issuer_or_raise()
    enrollment.node.require_no_other_primary_possible(caller.now_ms)
    keys = enrollment.authority.keys
    unlocked = enrollment.authority.keys.opened
    if unlocked is None:
        raise errors.CALockedError.on_host(enrollment.node.host)
    rotation = keys.rotation
    if rotation is None or rotation.is_expired(caller.now_ms):
        keys.rotation = None
        raise errors.ConflictError(
            "no TOTP secret rotation is pending; nothing was changed",
            hint=t"start again: {Command('certmesh enrollment rotate-totp')}",
        )
    window = enrollment.settings.enrollment.totp_window
    step = totp.find_matching_time_step(
        rotation.secret, request.code.replace(" ", ""), caller.now, window
    )
    if step is None:
        raise errors.BadCredentialError(
            "the code does not match the new secret; the old secret is still active",
            hint="scan the new QR code, check both clocks, then enter the current code",
        )
    encrypted = totp.encrypt_totp_secret(
        unlocked.wrapping_key, mesh.mesh_id, rotation.secret, enrollment.core.random_bytes
    )
    batch.append(facts.TOTPRotated(encrypted.nonce, encrypted.ciphertext), request.operator)
    if not enrollment.ledger.is_totp_step_used(step):
        # Mark the code as used so that an onlooker cannot join with it. The ciphertext's hash is a
        # placeholder that matches no host key.
        placeholder_key_hash = hashlib.sha256(encrypted.ciphertext).hexdigest()
        batch.append(facts.TOTPStepUsed(step, placeholder_key_hash), request.operator)
    # Clear it now so that it cannot be confirmed twice in one batch. A rollback restores it.
    keys.rotation = None
    batch.on_rollback.append(lambda: setattr(keys, "rotation", rotation))
    batch.after_commit.append(lambda: log(EventName.TOTP_ROTATED, operator=request.operator))
    return _describe_enrollment(enrollment)
