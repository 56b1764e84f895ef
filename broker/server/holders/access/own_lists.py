"""Requests of a site's host, which sets only the first list, and can shorten it afterward."""

from collections.abc import Collection, Sequence

from broker.common import errors
from broker.common.sentences import Command, Wording
from broker.server.authority.sites import lists
from broker.server.authority.sites.lists import Service
from broker.server.authority.sites.visitors import Directory, Identity
from broker.server.engine.core.batch import Batch
from broker.server.engine.core.caller import Caller
from broker.server.engine.core.handler import handler
from broker.server.engine.peers.peer_auth import authorize_requesting_member
from broker.server.holders.access import list_owners, unlisted
from broker.server.holders.access.sites import describe_visitor
from broker.server.holders.access.state import AccessState
from broker.server.holders.roster.state import RosterState
from broker.server.ledger.ledger import Ledger
from broker.server.ledger.rows import GuestRow, MemberRow
from broker.wire import ids
from broker.wire.certificates.guests import get_service_name
from broker.wire.monitoring.problems import ProblemCode, build_warning
from broker.wire.people import sites as wire
from broker.wire.reasons import Reason

_CALLERS = frozenset({ids.Service.GATEWAY, ids.Service.CONSOLE})
CORRECTIONS_MAX = 20
"""Unknown names of one request that get advice. Each search compares with every known name."""


@handler(by=_CALLERS, forward=False)
def start_site_list(
    access: AccessState, batch: Batch, caller: Caller, request: wire.StartSiteList
) -> wire.SiteListStarted:
    """Give a member's service its first list, or shorten it. Repeating this puts nobody back."""
    node = access.roster.node
    node.require_active_primary_role()
    ledger = node.ledger
    member = authorize_requesting_member(node, batch, caller, request.peer)
    directory = Directory(ledger)
    guest = ledger.find_service(member.member_id, request.label)
    admitted = lists.list_admitted(ledger, directory)[guest.guest_id] if guest else []
    if request.empty or request.take_off:
        leaving = [who for who in admitted if request.empty or who.name in request.take_off]
        if guest is not None and not request.dry_run:
            _take_off(ledger, batch, Service(guest, member), leaving, empties_list=request.empty)
        staying = (describe_visitor(directory, caller.now, w) for w in admitted if w not in leaving)
        removed = tuple(who.name for who in leaving)
        return wire.SiteListStarted(tuple(staying), is_new=False, removed=removed)
    if request.adds_service and guest is not None and guest.use == "client":
        raise errors.ConflictError(
            f"{request.label} on {member.host} is a client, so it cannot have a site's list",
            hint="choose another name for the service",
        )
    history = unlisted.History(node, directory, caller.now)
    dns_names = _list_dns_names(guest, request.dns_names)
    verdicts = history.judge(member, request.label, dns_names, request.names, admitted)
    has_list = guest is not None and guest.guest_id in ledger.list_services_with_list()
    is_new = not (has_list or _has_lost_list(ledger, member, request.label))
    if is_new:  # `find` refuses an unknown name, and one that is too long
        names = (*verdicts.unknown, *verdicts.addable)
        admitted = sorted({directory.find(name, caller.now) for name in names})
    if not has_list and (admitted or not request.dry_run):
        lists.require_grantable(node, caller.now_ms, admitted, new_lists=1)
    if not (has_list or request.dry_run):
        guest = guest or _add_service(access, batch, caller, member, request)
        lists.start(ledger, batch, Service(guest, member), admitted, request.dns_names)
    return wire.SiteListStarted(
        tuple(describe_visitor(directory, caller.now, who) for who in admitted),
        is_new,
        addable=() if is_new else tuple(verdicts.addable),
        withdrawn=tuple(verdicts.withdrawn),
        gone=tuple(verdicts.gone),
    )


def _take_off(
    ledger: Ledger,
    batch: Batch,
    service: Service,
    leaving: Sequence[Identity],
    *,
    empties_list: bool,
) -> None:
    """Nobody gains by this, so it needs no operator, and a caretaker may do it."""
    for who in leaving:
        lists.withdraw(ledger, batch, service, who, service.host.host, empties_list=empties_list)


def _list_dns_names(guest: GuestRow | None, given: Collection[str]) -> tuple[str, ...]:
    return (*given, *(guest.names if guest else ()))


def _has_lost_list(ledger: Ledger, member: MemberRow, label: str) -> bool:
    return lists.has_lost_list(ledger, member, get_service_name(label))


def _add_service(
    access: AccessState,
    batch: Batch,
    caller: Caller,
    member: MemberRow,
    request: wire.StartSiteList,
) -> GuestRow:
    if not request.adds_service:
        raise errors.NotFoundError(
            f"{member.host} has no service named {request.label[:80]!r}",
            hint=t"add it first: {Command('certmesh cert add SERVICE')}",
            reason=Reason.NAME_UNKNOWN,
        )
    return list_owners.create(access.guests, batch, caller, member, request.label)


@handler(by=_CALLERS, forward=False)
def compare_site_lists(
    roster: RosterState, batch: Batch, caller: Caller, request: wire.CompareLists
) -> wire.ListsCompared:
    node = roster.node
    node.require_active_primary_role()
    member = authorize_requesting_member(node, batch, caller, request.peer)
    if sum(len(wanted.names) for wanted in request.lists) > wire.COMPARED_NAMES_MAX:
        raise errors.MalformedMessageError(
            f"these lists have more than {wire.COMPARED_NAMES_MAX} entries",
            hint="compare fewer lists at a time",
        )
    if len({wanted.label for wanted in request.lists}) < len(request.lists):
        raise errors.MalformedMessageError("a label is repeated", hint="give each list once")
    ledger = roster.ledger
    directory = Directory(ledger)
    history = unlisted.History(node, directory, caller.now)
    with_list = ledger.list_services_with_list()
    admitted_by_id = lists.list_admitted(ledger, directory)
    advice: dict[str, Wording] = {}
    comparisons = []
    for wanted in request.lists:
        guest = ledger.find_service(member.member_id, wanted.label)
        admitted = admitted_by_id[guest.guest_id] if guest else []
        dns_names = _list_dns_names(guest, wanted.dns_names)
        verdicts = history.judge(member, wanted.label, dns_names, wanted.names, admitted)
        named = {directory.look_up(name, caller.now) for name in wanted.names}
        for name in verdicts.unknown:
            if name not in advice:
                advice[name] = directory.advise(name) if len(advice) < CORRECTIONS_MAX else ""
        has_list = guest is not None and guest.guest_id in with_list
        comparison = wire.ListComparison(
            is_new=not (has_list or _has_lost_list(ledger, member, wanted.label)),
            admitted=tuple(who.name for who in admitted),
            surplus=tuple(who.name for who in admitted if who not in named),
            addable=tuple(verdicts.addable),
            withdrawn=tuple(verdicts.withdrawn),
            gone=tuple(verdicts.gone),
            unknown=tuple(
                build_warning(ProblemCode.CHECK_HOLDER_UNKNOWN, advice[name], name)
                for name in verdicts.unknown
            ),
        )
        comparisons.append(comparison)
    return wire.ListsCompared(tuple(comparisons))
