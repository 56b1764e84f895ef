"""Decide whom a site's list may gain without `person allow`.

A file or a script repeats names long after they were written down. It must not readmit somebody
whom the mesh took off a namesake of the site, or whose access it ended. A namesake is any list, in
force or not, whose service has the same name or ever had one of the site's DNS names. A list also
has the names of the sites that had its backend before it, so a namesake's DNS names count in turn.

A removal holds until a later entry on the same `SERVICE@HOST`, or on the site in question. A host
that empties its list to remove or open a site has taken nobody off. Where the journal cannot tell
that from a removal, as after a restore, it counts as one.
"""

from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass, field
from functools import cached_property
from typing import NamedTuple

from broker.server.authority.sites import lists, visitors
from broker.server.authority.sites.visitors import Directory, Identity
from broker.server.engine.node.state import NodeState
from broker.server.holders.access import list_owners
from broker.server.ledger.features.site_lists import PastGrantRow
from broker.server.ledger.rows import MemberRow
from broker.wire.certificates.guests import get_service_name
from broker.wire.journal import facts
from broker.wire.journal.logical_timestamps import LogicalTimestamp
from broker.wire.journal.records.grants import make_site_subject

_NAMING_RECORDS = (facts.GuestCreated, facts.GuestNamesChanged, facts.SiteListCreated)


@dataclass(kw_only=True)
class Verdicts:
    """The names that a list lacks, as they were given. See `ListComparison`."""

    addable: dict[str, Identity] = field(default_factory=dict)
    withdrawn: list[str] = field(default_factory=list)
    gone: list[str] = field(default_factory=list)
    unknown: list[str] = field(default_factory=list)


class _List(NamedTuple):
    service_id: str
    service: str
    host: str
    dns_names: frozenset[str]


class _Event(NamedTuple):
    """An entry or a removal, on the list of `site`."""

    site: tuple[str, str]
    time: LogicalTimestamp
    is_removal: bool


class History:
    """What became of the entries on all lists, in one state of the ledger."""

    def __init__(self, node: NodeState, directory: Directory, now: int) -> None:
        self._node = node
        self._ledger = node.ledger
        self._directory = directory
        self._now = now

    def judge(
        self,
        host: MemberRow,
        label: str,
        dns_names: Iterable[str],
        names: Collection[str],
        admitted: Collection[Identity] = (),
    ) -> Verdicts:
        """Sort the names that are not `admitted` to a host's site, which need not exist yet."""
        verdicts = Verdicts()
        found = {text: self._directory.look_up(text, self._now) for text in names}
        lacking = {text: who for text, who in found.items() if who not in admitted}
        if not lacking:
            return verdicts
        site = (get_service_name(label), host.host)
        namesakes = self._list_namesakes(site, dns_names)
        lost = list(self._iter_lost_removals(site))
        for text, current in lacking.items():
            who = current or Identity(visitors.normalize(text))
            events = [event for listed in namesakes for event in self._iter_events(listed, who)]
            if current is None and not (events or self._is_former(who)):
                verdicts.unknown.append(text)
            elif self._has_left(who, events) or _is_taken_off(site, [*events, *lost]):
                verdicts.withdrawn.append(text)
            elif current is None:
                verdicts.gone.append(text)
            else:
                verdicts.addable[text] = current
        return verdicts

    def _is_former(self, who: Identity) -> bool:
        return who.name in self._endings or self._ledger.was_person_listed(who.name)

    def _has_left(self, who: Identity, events: Iterable[_Event]) -> bool:
        ended = self._endings.get(who.person)
        return ended is not None and not any(
            event.time > ended and not event.is_removal for event in events
        )

    @cached_property
    def _endings(self) -> dict[str, LogicalTimestamp]:
        """When each person's access was last ended."""
        return {
            person: record.logical_time
            for record in self._ledger.list_access_endings()
            if isinstance(record.fact, facts.AccessEnded)
            for person in record.fact.people
        }

    def _list_namesakes(self, site: tuple[str, str], dns_names: Iterable[str]) -> list[_List]:
        names = {name.lower() for name in dns_names}
        while True:
            found = [one for one in self._lists if one.service == site[0] or one.dns_names & names]
            reached = names.union(*(one.dns_names for one in found))
            if reached == names:
                return found
            names = reached

    @cached_property
    def _lists(self) -> list[_List]:
        ledger = self._ledger
        found = []
        for service_id, *sequences in ledger.list_site_list_origins():
            guest = ledger.get_guest(service_id)
            host = ledger.member(guest.host_id) if guest else None
            if guest is None or host is None:
                continue
            names = set(list_owners.list_site_names(self._node, lists.Service(guest, host)))
            changes = ledger.list_name_and_account_change_records(service_id)
            for record in (*map(ledger.get_history_record, sequences), *changes):
                if isinstance(record.fact, _NAMING_RECORDS):
                    names.update(record.fact.names)
            found.append(_List(service_id, guest.service, host.host, frozenset(names)))
        return found

    def _iter_events(self, listed: _List, who: Identity) -> Iterator[_Event]:
        ledger = self._ledger
        site = (listed.service, listed.host)
        subject = make_site_subject(listed.service_id, who.holder_id or who.name)
        for record in ledger.list_name_and_account_change_records(subject):
            if _is_removal(record.fact):
                yield _Event(site, record.logical_time, is_removal=True)
        for grant in ledger.list_past_site_grants(listed.service_id, who.person):
            yield from self._iter_grant_events(site, grant, who)

    def _iter_grant_events(
        self, site: tuple[str, str], grant: PastGrantRow, who: Identity
    ) -> Iterator[_Event]:
        record = self._ledger.get_history_record(grant.sequence)
        assert isinstance(record.fact, facts.SiteGranted)
        if record.fact.name != who.name:
            return
        granted = record.logical_time
        # A machine that takes over a name gets no access with it.
        yield _Event(site, granted, is_removal=grant.holder_id != who.holder_id)
        if grant.withdrawal is not None:  # one from a merge or a recovery has no subject
            withdrawal = self._ledger.get_history_record(grant.withdrawal)
            if _is_removal(withdrawal.fact):
                yield _Event(site, max(granted, withdrawal.logical_time), is_removal=True)
        ended = self._endings.get(who.person)
        if ended is not None and ended > granted:
            yield _Event(site, ended, is_removal=True)

    def _iter_lost_removals(self, site: tuple[str, str]) -> Iterator[_Event]:
        """Yield the removals from first lists that a restore has lost, which may be anybody's."""
        service, host = site
        for member_id in self._ledger.list_member_ids_of_host(host) if self._strays else ():
            for count in range(self._ledger.count_revoked_services(member_id, service) + 1):
                for grant_id in self._strays.keys() & lists.derive_ids(member_id, service, count):
                    record = self._ledger.get_history_record(self._strays[grant_id])
                    yield _Event(site, record.logical_time, is_removal=True)

    @cached_property
    def _strays(self) -> dict[str, int]:
        return self._ledger.list_withdrawals_without_grant()


def _is_removal(fact: facts.AnyFact) -> bool:
    return isinstance(fact, facts.GrantWithdrawn) and not fact.empties_list


def _is_taken_off(site: tuple[str, str], events: Collection[_Event]) -> bool:
    entries = [event for event in events if not event.is_removal]
    return any(
        not any(
            entry.time > removal.time and entry.site in {site, removal.site} for entry in entries
        )
        for removal in events
        if removal.is_removal
    )
