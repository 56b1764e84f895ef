"""Requests from members for the names of their services, which an operator approves.

A request is a row in the approval queue: `host` is the service, `source` the member, and `sans` the
names that are missing. Approving it grants the names in the same transaction, so an approved row
authorizes nothing later, and a name that an operator removes stays removed. A request
that the member's domain covers (see `domain_grants`) is granted at once and never enters the queue.
"""

import hashlib
import shlex

from msgspec.structs import replace

from broker.common import errors, sentences
from broker.common.display.formatting import short_id
from broker.common.sentences import Command, Sentence, Wording
from broker.common.text import truncate
from broker.common.units import UnixSeconds
from broker.server.authority.names import domain_grants, shared_names
from broker.server.authority.names.shared_names import SharedName
from broker.server.engine.core.batch import Batch
from broker.server.engine.core.caller import Caller
from broker.server.engine.core.logic.write_limits import RateQuota
from broker.server.holders.enrollment.approval_limits import check_approval_queue_has_room
from broker.server.holders.enrollment.approvals import (
    APPROVALS_READ_MAX,
    NOTE_LENGTH_MAX,
    TTL_S_MAX,
)
from broker.server.holders.guests import grants
from broker.server.holders.guests.state import GuestState
from broker.server.ledger.rows import ApprovalRow, GuestRow, MemberRow
from broker.server.rules.policy.names import canonicalize_sans, make_tls_server_name
from broker.server.rules.policy.rules import WILDCARD_PREFIX
from broker.wire.base import Body
from broker.wire.certificates.deployments import DEPLOYMENTS_MAX
from broker.wire.certificates.guests import GuestUse, IssueServiceCertificate
from broker.wire.codec import decode_untagged_struct, encode_untagged_struct
from broker.wire.events import WorkAvailable
from broker.wire.hosts.approval import SERVICE_METHOD, DecideApproval
from broker.wire.ids import Service
from broker.wire.journal.facts import ApprovalExpired, ApprovalRequested, NameTaken

REQUEST_QUOTA = RateQuota(2 * DEPLOYMENTS_MAX, 600_000)
"""New requests per member. It limits the journal rows if a decider denies each one at once."""
NAMES_TEXT_LENGTH_MAX = 400


class ServiceRequest(Body, frozen=True):
    """What a request asks for besides names. It takes the place of the CSR in the approval row."""

    member_id: str
    use: GuestUse


def require_names_granted(
    guests: GuestState,
    batch: Batch,
    caller: Caller,
    member: MemberRow,
    request: IssueServiceCertificate,
) -> None:
    """Return if the member's service has all the requested names, and otherwise ask for them.

    Raises:
        ApprovalPendingError: An operator has not decided yet.
        ApprovalDeniedError: The request was denied, and has not reached its expiry since.
        ConflictError: The label belongs to another holder.
        NameNotAllowedError: A name violates the policy or is in use.
        ThrottledError: The member has made too many requests.
    """
    if not request.names and request.unless_names_match:  # a `cert add` that asks for no names
        cancel_pending(guests, batch, member.member_id, request.label)
    if not request.names and request.use != "client":
        return
    guest = guests.ledger.find_service(member.member_id, request.label)
    names = _list_requested_names(guests, request, guest)
    missing = tuple(name for name in names if guest is None or name not in guest.names)
    service = ServiceRequest(member.member_id, guest.use if guest else request.use or "server")
    key = hashlib.sha256(encode_untagged_struct(service) + "\n".join(sorted(names)).encode())
    row = guests.ledger.find_approval_by_host_and_key(request.label, key.hexdigest())
    if not missing:
        if names:
            cancel_pending(guests, batch, member.member_id, request.label)
        return
    if row is not None and row.state == "denied" and row.expires_at > caller.now:
        raise _make_denial(row, guest)
    sharings = _check_grantable(guests, caller, request.label, service, guest, missing)
    remark: Wording = ""
    if domain_grants.find(guests.ledger, member):
        params = grants.NewGuestParams(
            request.label, missing, service.use, host_id=member.member_id
        )
        remark = _take_names(guests, batch, caller, member, params)
        if not remark:
            return
    if row is None or not _is_waiting(row, caller.now):
        _check_member_may_ask(guests, caller, member)
        cancel_pending(guests, batch, member.member_id, request.label)
        ttl_s = min(guests.settings.enrollment.approval_ttl.s, TTL_S_MAX)
        fact = ApprovalRequested(
            approval_id=guests.core.random_bytes(8).hex(),
            host=request.label,
            sans=missing,
            csr=encode_untagged_struct(service),
            key_hash=key.hexdigest(),
            ticket_hash="",
            method=SERVICE_METHOD,
            source=member.host,
            words=(),
            addresses=(),
            mesh_port=0,
            enroll_port=0,
            expires_at=UnixSeconds(caller.now + ttl_s),
            note=_build_note(member.host, service.use, missing, sharings, remark),
        )
        batch.append(fact, member.host)
        batch.publish(WorkAvailable(Service.APPROVAL))
        raise _make_pending_error(fact, sharings, remark)
    raise _make_pending_error(row, sharings, remark)


def _is_waiting(row: ApprovalRow, now: UnixSeconds) -> bool:
    return row.state == "pending" and row.expires_at > now


def _list_requested_names(
    guests: GuestState, request: IssueServiceCertificate, guest: GuestRow | None
) -> tuple[str, ...]:
    """Return the names in the request. A new client service has a default name."""
    if request.names or guest is not None:
        return tuple(dict.fromkeys(canonicalize_sans(request.names)))
    domain = guests.node.require_active_primary_role().domain
    return (make_tls_server_name(request.label, domain),)


def _take_names(
    guests: GuestState,
    batch: Batch,
    caller: Caller,
    member: MemberRow,
    params: grants.NewGuestParams,
) -> Wording:
    """Grant the names if the member's domains cover them all, and otherwise return why not."""
    label = params.label
    objection: Wording = "it does not cover client certificates"
    if params.use == "server":
        new_label = "" if guests.ledger.find_service(member.member_id, label) else label
        objection = domain_grants.find_objection(
            guests.node, caller, member, new_label, params.names
        )
    if objection:
        return Sentence(t"the domain grant of {member.host} does not apply: {objection}")
    _add_names(guests, batch, caller, params, member.host)
    domains = domain_grants.find(guests.ledger, member)
    for name in params.names:
        grant_id = domains[domain_grants.get_domain(name)].grant_id
        batch.append(NameTaken(grant_id, member.host, label, name), member.host)
    cancel_pending(guests, batch, member.member_id, label)
    return ""


def cancel_pending(guests: GuestState, batch: Batch, member_id: str, label: str) -> None:
    """Expire the requests of a service that no longer waits for them."""
    for row in guests.ledger.approvals("pending", APPROVALS_READ_MAX):
        is_match = (row.method, row.host) == (SERVICE_METHOD, label)
        if is_match and decode_untagged_struct(row.csr, ServiceRequest).member_id == member_id:
            batch.append(ApprovalExpired(row.approval_id), "broker")
            guests.enrollment.deferred_by.pop(row.approval_id, None)


def grant_approved_names(
    guests: GuestState, batch: Batch, caller: Caller, row: ApprovalRow, decision: DecideApproval
) -> None:
    """Grant the names of a request that is being approved. Nothing is written if that fails.

    Raises:
        NotFoundError: The member has left or was revoked.
        ConflictError: The label now belongs to another holder.
        NameNotAllowedError: A name now violates the policy or is in use.
    """
    service = decode_untagged_struct(row.csr, ServiceRequest)
    member = guests.ledger.member(service.member_id)
    if member is None or member.state != "active":
        raise errors.NotFoundError(
            f"{row.source}, which made this request, is no longer a member",
            hint=Command(f"certmesh approval deny {short_id(row.approval_id)}"),
        )
    params = grants.NewGuestParams(
        row.host, row.sans, service.use, host_id=service.member_id, share=decision.share
    )
    _add_names(guests, batch, caller, params, decision.operator)


def _add_names(
    guests: GuestState, batch: Batch, caller: Caller, params: grants.NewGuestParams, actor: str
) -> None:
    """Create a service with these names, or add them to the one that exists."""
    guest = guests.ledger.find_service(params.host_id, params.label)
    if guest is None:
        grants.create_guest(guests, batch, caller, params, actor)
    elif not set(params.names) <= set(guest.names):
        changed = replace(guest, names=(*guest.names, *params.names))
        grants.update_names_and_lifetime(guests, batch, caller, changed, actor, share=params.share)


def _check_grantable(
    guests: GuestState,
    caller: Caller,
    label: str,
    service: ServiceRequest,
    guest: GuestRow | None,
    missing: tuple[str, ...],
) -> list[SharedName]:
    """Refuse what no operator could approve, and return with whom names would be shared."""
    if guest is None:
        params = grants.NewGuestParams(label, missing, service.use, host_id=service.member_id)
        changed = grants.build_new_guest(guests, caller, params)
    else:
        changed = replace(guest, names=(*guest.names, *missing))
        grants.check_added_names(guests, caller, changed, missing)
    return shared_names.find(guests.node, changed, missing, caller.now)


def _check_member_may_ask(guests: GuestState, caller: Caller, member: MemberRow) -> None:
    pending = guests.ledger.list_pending_approval_sources_and_hosts()
    check_approval_queue_has_room(pending, member.host, host="", quota=DEPLOYMENTS_MAX)
    quota_key = ("service request", member.member_id)
    if not guests.core.write_limiter.try_acquire(quota_key, caller.now_ms, REQUEST_QUOTA):
        raise errors.ThrottledError(
            f"rate limit exceeded: {member.host} asked for the names of {REQUEST_QUOTA.burst} "
            "services in a short time",
            hint=Command(f"certmesh cert grant SERVICE@{member.host} --name NAME", on="the CA"),
            retry_after_ms=REQUEST_QUOTA.every_ms,
        )


def _build_note(
    host: str, use: GuestUse, names: tuple[str, ...], sharings: list[SharedName], remark: Wording
) -> str:
    note = f"approving lets the host {host} obtain {use} certificates for these names"
    if domains := [n.removeprefix(WILDCARD_PREFIX) for n in names if n.startswith(WILDCARD_PREFIX)]:
        note += f"; a wildcard covers every host directly under {', '.join(domains)}"
    ordered = sorted(sharings, key=lambda one: not one.needs_consent)
    parts = (note, *(one.describe() for one in ordered), remark)
    return sentences.join("; ", filter(None, parts)).text[:NOTE_LENGTH_MAX]


def _make_pending_error(
    request: ApprovalRow | ApprovalRequested, sharings: list[SharedName], remark: Wording
) -> errors.ApprovalPendingError:
    names = truncate(", ".join(request.sans), NAMES_TEXT_LENGTH_MAX)
    shared = next((f"; {one.describe()}" for one in sharings if one.needs_consent), "")
    command = f"approval approve {short_id(request.approval_id)}{' --share' if shared else ''}"
    return errors.ApprovalPendingError(
        f"the request of service {request.host} for {names} needs approval{shared}"
        + (Sentence(t"; {remark}") if remark else ""),
        hint=Command(f"certmesh {command}", on="the CA"),
    )


def _make_denial(row: ApprovalRow, guest: GuestRow | None) -> errors.ApprovalDeniedError:
    command = f"cert grant {row.host}@{row.source}"
    if not guest and decode_untagged_struct(row.csr, ServiceRequest).use == "client":
        command += " --use client"
    options = " ".join(f"--name {shlex.quote(name)}" for name in row.sans)
    reason = f": {truncate(row.reason, NAMES_TEXT_LENGTH_MAX)}" if row.reason else ""
    return errors.ApprovalDeniedError(
        f"{row.operator or 'the CA'} denied the names of service {row.host}{reason}",
        hint=t"to grant them after all, {Command(f'certmesh {command} {options}', on='the CA')}",
    )
