"""Put back the lists that ended with their hosts' identities.

An entry returns under its former grant ID. A withdrawal that a host reports later, or that a merge
brings, therefore still ends it.
"""

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from broker.common import errors
from broker.common.sentences import Command
from broker.common.text import abbreviate_list
from broker.server.authority.sites import ended_lists, lists, lost_lists
from broker.server.authority.sites.ended_lists import EndedList
from broker.server.authority.sites.visitors import Directory, Identity
from broker.server.engine.core.batch import Batch
from broker.server.engine.core.caller import Caller
from broker.server.engine.core.handler import handler
from broker.server.engine.node.logic.revocations import GRANT_KIND, make_key
from broker.server.engine.node.state import NodeState
from broker.server.engine.peers.presence import has_reported_since
from broker.server.holders.roster.state import RosterState
from broker.server.ledger.features.site_lists import SiteGrantRow
from broker.server.ledger.ledger import Ledger
from broker.wire import ids
from broker.wire.journal import facts
from broker.wire.journal.records.grants import make_site_subject
from broker.wire.people import lost_lists as wire
from broker.wire.people.sites import GRANTS_MAX, NAMES_MAX


class _Plan(NamedTuple):
    """The entries that return to a service, by their grant IDs."""

    service: lists.Service | None
    entries: dict[str, Identity]
    view: wire.FormerList


@handler(by=ids.Service.CONSOLE, remembered=True, decision=True)
def restore_lists(
    roster: RosterState, batch: Batch, caller: Caller, request: wire.RestoreLists
) -> wire.ListsRestored:
    """Put back the lists whose services exist again. The problem stays open for the others.

    Raises:
        WithheldError: A host has not reported, and the request is not forced.
    """
    node = roster.node
    ledger = roster.ledger
    node.require_active_primary_role()
    chosen = _choose(ledger, request.sites)
    directory = Directory(ledger)
    plans = [_plan(node, directory, ended, caller.now) for ended in chosen]
    views = tuple(plan.view for plan in plans)
    _require_fit_in_reply(views)
    if request.dismiss:
        sites = () if request.dry_run else (view.site for view in views)
        changed = lost_lists.close_reviews(ledger, batch, sites, request.operator)
        return wire.ListsRestored(views, changed=changed)
    ready = [(plan.service, plan.entries) for plan in plans if plan.service and plan.entries]
    unreported = tuple(_iter_unreported(roster, chosen))[: wire.UNREPORTED_MAX] if ready else ()
    if ready:
        _require_grantable(node, caller, ready)
    if request.dry_run:
        return wire.ListsRestored(views, unreported)
    if unreported and not request.force:
        raise errors.WithheldError(
            f"{abbreviate_list(unreported)} may know of later removals, but did not report yet",
            hint="start those hosts, or check the names and confirm them with force",
        )
    for service, entries in ready:
        lists.append(ledger, batch, service, entries, request.operator)
    done = (view.site for view in views if view.has_service)
    is_closed = lost_lists.close_reviews(ledger, batch, done, request.operator)
    return wire.ListsRestored(views, unreported, changed=bool(ready) or is_closed)


def _require_fit_in_reply(views: Sequence[wire.FormerList]) -> None:
    if sum(len(view.names + view.gone) for view in views) > GRANTS_MAX:
        raise errors.ConflictError(
            f"these lists have more than {GRANTS_MAX:,} entries", hint="give fewer sites at a time"
        )


def _require_grantable(
    node: NodeState, caller: Caller, ready: Sequence[tuple[lists.Service, dict[str, Identity]]]
) -> None:
    listed = node.ledger.list_services_with_list()
    added = [who for _, entries in ready for who in entries.values()]
    new_lists = sum(service.guest.guest_id not in listed for service, _ in ready)
    lists.require_grantable(node, caller.now_ms, added, new_lists)


def _choose(ledger: Ledger, names: Sequence[str]) -> list[EndedList]:
    former = ended_lists.find_newest(ledger)
    if not names:
        return [former[site] for site in sorted(lost_lists.list_unsettled(ledger))[:NAMES_MAX]]
    chosen = {}
    for name in map(str.lower, names):
        found = [k for k, one in former.items() if name in {k, one.guest.service, *one.guest.names}]
        if not found:
            raise errors.NotFoundError(
                f"no site named {name[:80]!r} has a former list",
                hint=t"to see a host's former sites: {Command('certmesh host show HOST')}",
            )
        if len(found) > 1:
            raise errors.ConflictError(
                f"more than one host had a site named {name}",
                hint=f"give the ones that you mean: {abbreviate_list(found)}",
            )
        chosen[found[0]] = former[found[0]]
    return list(chosen.values())


def _plan(node: NodeState, directory: Directory, ended: EndedList, now: int) -> _Plan:
    ledger = node.ledger
    service = lost_lists.find_successor(ledger, ended.name)
    returning: dict[Identity, str] = {}
    gone = set()
    for grant in ended_lists.list_kept_grants(ledger, ended.guest.guest_id):
        is_withdrawn = make_key(GRANT_KIND, grant.grant_id) in node.mesh_view.revocations.omitted
        if is_withdrawn or (service and _is_decided(ledger, service, grant)):
            continue
        who = directory.identify(grant)
        # A journal that was lost may have ended this person, and only its revocations are left.
        if who is not None and (who.holder_id or directory.has_credentials(who.name, now)):
            returning.setdefault(who, grant.grant_id)
        else:
            fact = ledger.get_history_record(grant.sequence).fact
            assert isinstance(fact, facts.SiteGranted)
            gone.add(fact.name)
    last = ledger.get_history_record(ledger.get_last_grant_sequence(ended.guest.guest_id))
    names = tuple(sorted(who.name for who in returning))
    view = wire.FormerList(
        ended.name, last.logical_time.at, names, tuple(sorted(gone)), service is not None
    )
    return _Plan(service, {grant_id: who for who, grant_id in returning.items()}, view)


def _is_decided(ledger: Ledger, service: lists.Service, grant: SiteGrantRow) -> bool:
    """Return whether somebody has put this visitor on the new list, or taken them off it."""
    subject = make_site_subject(service.guest.guest_id, grant.holder_id or grant.person)
    return bool(ledger.list_name_and_account_change_records(subject))


def _iter_unreported(roster: RosterState, chosen: Sequence[EndedList]) -> Iterator[str]:
    """Yield the hosts whose revocations the CA has not had since the last of these lists ended."""
    node = roster.node
    last = max((ended.host for ended in chosen), key=lambda host: host.revoked_at or 0)
    since = last.revoked_at or 0
    restore = roster.failover.restored
    mark = restore.mark if restore and restore.mark.was == last.member_id else None
    for member_id, host in roster.ledger.list_active_member_ids_and_hosts():
        member = roster.ledger.member(member_id)
        if host == node.host or (member is not None and member.joined_at > since):
            continue
        fetch = roster.failover.bundle_queries.get(host)
        has_answered_poll = mark is not None and host not in mark.silent
        has_reported = has_answered_poll or has_reported_since(node, member_id, since)
        if not has_reported or (fetch is not None and fetch.is_pending):
            yield host
