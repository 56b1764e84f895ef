"""Outage tolerance: how long until the first member stops working if the CA goes offline.

A member stops working when its CRL or any certificate that it deploys expires. The expiry of host
certificates comes from a ledger index. Those of services, of SSH and of the rare CRL that expires
earlier are known from heartbeats. A host that is off, is not missed and can renew later does not
count.
"""

from collections.abc import Iterator
from itertools import islice

from msgspec.structs import replace

from broker.common.errors import MeshError
from broker.common.sentences import Command, Wording
from broker.common.units import UnixSeconds
from broker.server.authority.names.policy import get_issuing_ca_constraints
from broker.server.engine.peers import absence, service_lifetimes
from broker.server.engine.peers.deployed_expiries import DeployedExpiry, find_first_of_active_member
from broker.server.holders.roster.member_views import MemberSummaryBuilder
from broker.server.ledger.queries.roster import NEVER
from broker.server.ledger.rows import CertificateRow, MemberRow, MeshRow
from broker.server.monitoring.health.state import HealthState
from broker.server.rules.policy.ca_outage_budget import (
    assess_outage_tolerance,
    suggest_fix_for_service,
)
from broker.wire.authority.policy import Policy
from broker.wire.command_spans import pack
from broker.wire.node import MemberListEntry, OutageToleranceView

CRL_CANDIDATES_MAX = 64
"""Maximum number of members examined for an early CRL expiry. Some may have left the mesh."""
SKIPPED_MAX = 256
"""Limit on the switched-off hosts that are passed over. Any further one counts."""


def _find_first_counted(
    health: HealthState, now: UnixSeconds
) -> tuple[MemberRow, CertificateRow | None] | None:
    """Return the member whose certificate expires first, among those that count."""
    first = health.ledger.find_member_with_earliest_expiry()
    if first is None or not absence.can_renew_later(health.node, first[0].member_id, now):
        return first
    rows = health.ledger.list_members_expiring_before(NEVER, SKIPPED_MAX + 1)
    counted = (r for r in rows if not absence.can_renew_later(health.node, r[0].member_id, now))
    return next(counted, rows[-1])


def _find_first_expiring_member(health: HealthState, now: UnixSeconds) -> MemberListEntry | None:
    """Return the active member that would stop working first, or None if none has a certificate."""
    row_and_certificate = _find_first_counted(health, now)
    weakest = (
        MemberSummaryBuilder(health.roster, now).build_member_list_entry(*row_and_certificate)
        if row_and_certificate is not None
        else None
    )
    if weakest is None or weakest.survives_until is None:
        return weakest
    return next(_iter_members_with_expiring_crl(health, now, weakest.survives_until), weakest)


def build_outage_tolerance_view(
    health: HealthState, mesh: MeshRow, now: UnixSeconds
) -> OutageToleranceView:
    """Return the mesh's outage tolerance. Requires the roster, which only key holders have."""
    weakest = _find_first_expiring_member(health, now)
    until = weakest.survives_until if weakest is not None else None
    limit = UnixSeconds(now + mesh.policy.outage_budget_s)
    below_budget = until is not None and until < limit
    of_hosts = assess_outage_tolerance(
        mesh.policy,
        weakest,
        _estimate_members_expiring_before(health, now, limit) if below_budget else 0,
        now=now,
        ca_not_after=_get_issuing_ca_expiry(health) if below_budget else None,
        timer_s=health.node.presence.get_longest_timer_interval_s(),
    )
    return _include_deployments(health, mesh.policy, of_hosts, now)


def get_own_survival_time(health: HealthState, own: MemberListEntry | None) -> UnixSeconds | None:
    """Return until when this node, its services and SSH keep working. It needs no ledger."""
    if own is None or own.survives_until is None:
        return None
    row = health.node.deployments.get(own.member_id)
    ssh = health.node.own_certificate.ssh
    expiries = [report.needs_ca_at for report in (row.reports if row else ())]
    expiries.append(ssh.not_after if ssh else None)
    return min((own.survives_until, *filter(None, expiries)))


def _include_deployments(
    health: HealthState, policy: Policy, view: OutageToleranceView, now: UnixSeconds
) -> OutageToleranceView:
    """Shorten the tolerance if a service or SSH certificate expires before any member does."""
    node = health.node
    ledger = health.ledger
    if view.survives_until is None or node.membership is None:
        return view
    serials = node.presence.get_ssh_serials()
    own = node.own_certificate.ssh
    serials[node.membership.member_id] = own.serial if own else ""
    earlier = health.expiries.list_before(view.survives_until, ledger, node.deployments, serials)
    earlier = [one for one in earlier if not absence.can_renew_later(node, one.member_id, now)]
    if (found := find_first_of_active_member(ledger, earlier)) is None:
        return view
    first, host = found
    limit = now + policy.outage_budget_s
    met = first.not_after >= limit
    short = {expiry.member_id for expiry in earlier if expiry.not_after < limit}
    is_policy_short = view.planned_s < view.budget_s
    keeps_advice = met or is_policy_short
    advice = view.marked_advice if keeps_advice else _suggest_fix(health, policy, first, host)
    return replace(
        view,
        met=met,
        weakest=host,
        survives_until=first.not_after,
        short_members=0 if met else max(view.short_members, len(short)),
        **pack(advice=advice),
        ends_first="certificate",
        deployment=first.describe(host),
        service=first.service,
    )


def _suggest_fix(health: HealthState, policy: Policy, expiry: DeployedExpiry, host: str) -> Wording:
    if not expiry.service:
        return Command("certmesh doctor", on=host, host_last=True)
    guest = health.ledger.find_service(expiry.member_id, expiry.service)
    lifetime_s = service_lifetimes.get_lifetime_s(health.ledger, guest) if guest else 0
    return suggest_fix_for_service(policy, expiry.service, host, lifetime_s)


def _estimate_members_expiring_before(
    health: HealthState, now: UnixSeconds, limit: UnixSeconds
) -> int:
    """Estimate how many members expire before `limit`.

    Expiring certificates and expiring CRLs mostly belong to the same members, so the larger count
    is used.
    """
    by_crl = sum(1 for _ in _iter_members_with_expiring_crl(health, now, limit))
    rows = health.ledger.list_members_expiring_before(limit, SKIPPED_MAX)
    absent = sum(absence.can_renew_later(health.node, row.member_id, now) for row, _ in rows)
    return max(health.ledger.count_members_expiring_before(limit) - absent, by_crl)


def _iter_members_with_expiring_crl(
    health: HealthState, now: UnixSeconds, before: UnixSeconds
) -> Iterator[MemberListEntry]:
    """Yield the active members whose CRL expires before `before`, earliest first."""
    formatter = MemberSummaryBuilder(health.roster, now)
    ledger = health.ledger
    for member_id in islice(
        health.node.presence.iter_members_with_expiring_crl(before), CRL_CANDIDATES_MAX
    ):
        if absence.can_renew_later(health.node, member_id, now):
            continue
        row = ledger.member(member_id)
        if row is not None and row.state == "active" and row.host != health.node.host:
            certificate = ledger.certificate(row.current_serial)
            yield formatter.build_member_list_entry(
                row, certificate[1] if certificate is not None else None
            )


def _get_issuing_ca_expiry(health: HealthState) -> int | None:
    try:
        return get_issuing_ca_constraints(health.authority).not_after
    except MeshError:
        return None  # a standby that has not received the key yet
