"""Grant and withdraw the entries on the sites' lists, and seal them for the trust bundle.

An entry is a grant with a random ID, which can only be withdrawn. A withdrawal is a revocation, so
it survives a failover, a merge and a restore. A list ends with its service. A removal also
withdraws the entries of ended lists, because an operator can put those back.

The IDs of a first list are derived instead. A host that repeats it after the CA has lost it
therefore gets the same grants again, and their withdrawals still apply.
"""

import hashlib
from collections import defaultdict
from collections.abc import Iterable, Sequence
from itertools import chain
from typing import NamedTuple

from broker.common import sealed_lists
from broker.common.errors import ConflictError
from broker.common.sentences import Command
from broker.common.units import Millis
from broker.server.authority.revocation.record import record_revocation
from broker.server.authority.sites import device_trust, ended_lists
from broker.server.authority.sites.visitors import Directory, Identity
from broker.server.engine.core.batch import Batch
from broker.server.engine.node.state import NodeState
from broker.server.ledger.features.site_lists import SiteGrantRow
from broker.server.ledger.ledger import Ledger
from broker.server.ledger.rows import GuestRow, MemberRow
from broker.wire.events import BundleChanged
from broker.wire.journal import facts
from broker.wire.journal.records.grants import make_site_subject
from broker.wire.people import sites as wire
from broker.wire.revocation import site_lists as sealed

ID_BYTES = 12


class Service(NamedTuple):
    """An active service and its host."""

    guest: GuestRow
    host: MemberRow

    @property
    def name(self) -> str:
        return f"{self.guest.service}@{self.host.host}"


class Entry(NamedTuple):
    """A grant in force, and whom it admits."""

    grant: SiteGrantRow
    who: Identity


def find_service(ledger: Ledger, service_id: str) -> Service | None:
    return next(iter(find_services(ledger, (service_id,))), None)


def find_services(ledger: Ledger, service_ids: Iterable[str]) -> list[Service]:
    """Return those that are active, and whose host is."""
    guests = [guest for guest in map(ledger.get_guest, service_ids) if guest and guest.is_active]
    hosts = {host_id: ledger.member(host_id) for host_id in {guest.host_id for guest in guests}}
    return [
        Service(guest, host)
        for guest in guests
        if (host := hosts[guest.host_id]) and host.state == "active"
    ]


def list_entries(ledger: Ledger, directory: Directory) -> list[Entry]:
    identified = ((grant, directory.identify(grant)) for grant in ledger.list_site_grants())
    return [Entry(grant, who) for grant, who in identified if who is not None]


def list_admitted(ledger: Ledger, directory: Directory) -> defaultdict[str, list[Identity]]:
    """Return whom each service admits, by its ID."""
    admitted = defaultdict[str, list[Identity]](list)
    pairs = {(one.grant.service_id, one.who) for one in list_entries(ledger, directory)}
    for service_id, who in sorted(pairs):
        admitted[service_id].append(who)
    return admitted


def list_sites_of(ledger: Ledger, people: Iterable[str]) -> tuple[str, ...]:
    return tuple(sorted({one.name for name in people for one in _list_services_of(ledger, name)}))


def _list_services_of(ledger: Ledger, person: str) -> list[Service]:
    service_ids = dict.fromkeys(one.service_id for one in ledger.list_site_grants_of(person))
    return [service for one in service_ids if (service := find_service(ledger, one))]


def require_grantable(
    node: NodeState, now_ms: Millis, added: Sequence[Identity], new_lists: int
) -> None:
    node.require_no_other_primary_possible(now_ms)
    require_room(node.ledger, added)
    require_room_for_lists(node.ledger, new_lists)


def require_room_for_lists(ledger: Ledger, added: int) -> None:
    if (
        added
        and len(find_services(ledger, ledger.list_services_with_list())) + added > wire.SITES_MAX
    ):
        raise ConflictError(
            f"at most {wire.SITES_MAX} sites can have a list",
            hint=t"revoke a service that is no longer used: "
            t"{Command('certmesh cert revoke SERVICE@HOST')}",
        )


def require_room(ledger: Ledger, added: Sequence[Identity] = (), *, devices: int = 0) -> None:
    """Raise `ConflictError` if the bundle could not carry these further entries or devices."""
    directory = Directory(ledger)
    listed = [*(entry.who for entry in list_entries(ledger, directory)), *added]
    holders = devices
    for who in set(listed):
        holders += 1 + len(directory.list_devices(who, confirmed=True))
        holders += len(_list_marked_ids(ledger, directory.list_holder_ids(who)))
    if len(listed) > wire.GRANTS_MAX:
        raise ConflictError(
            f"all sites together can list at most {wire.GRANTS_MAX:,} entries",
            hint=t"take somebody off a site first: "
            t"{Command('certmesh person disallow PERSON SITE')}",
        )
    if holders > wire.HOLDERS_MAX:
        raise ConflictError(
            f"all sites together can admit at most {wire.HOLDERS_MAX:,} people and devices",
            hint=t"revoke one that is no longer used: {Command('certmesh device revoke DEVICE')}",
        )


def _list_marked_ids(
    ledger: Ledger, holder_ids: Iterable[str], before: int | None = None
) -> list[str]:
    marked = (device_trust.list_marked_ids(ledger, one, before=before) for one in holder_ids)
    return list(chain.from_iterable(marked))


def grant(node: NodeState, batch: Batch, service: Service, who: Identity, actor: str) -> None:
    append(node.ledger, batch, service, {node.core.random_bytes(ID_BYTES).hex(): who}, actor)


def start(
    ledger: Ledger,
    batch: Batch,
    service: Service,
    admitted: Sequence[Identity],
    dns_names: tuple[str, ...] = (),
) -> None:
    """Journal the first list of a service, as its host asks.

    Whoever was on the list of the host's former identity keeps that entry's ID. A withdrawal that a
    host reports later, or that a merge brings, therefore still ends it.
    """
    ended = ended_lists.find_newest(ledger).get(service.name)
    kept = ledger.list_last_site_grants(ended.guest.guest_id) if ended else ()
    former = {(row.person, row.holder_id): row.grant_id for row in kept}
    derived = _derive_first_ids(ledger, service.host, service.guest.service)
    entries = {
        former.get((who.person, who.holder_id), grant_id): who
        for grant_id, who in zip(derived, admitted, strict=False)
    }
    actor = service.host.host
    batch.append(facts.SiteListCreated(service.guest.guest_id, service.name, dns_names), actor)
    append(ledger, batch, service, entries, actor)


def has_lost_list(ledger: Ledger, host: MemberRow, service: str) -> bool:
    """Return whether a recovered withdrawal shows that a service without a list has had one."""
    return any(map(ledger.is_grant_withdrawn, _derive_first_ids(ledger, host, service)))


def _derive_first_ids(ledger: Ledger, host: MemberRow, service: str) -> list[str]:
    predecessors = ledger.count_revoked_services(host.member_id, service)
    return derive_ids(host.member_id, service, predecessors)


def derive_ids(member_id: str, service: str, predecessors: int) -> list[str]:
    """Return the IDs of a first list. They are public, so they depend on no person's name.

    Nor do they depend on the service's ID, which a restore can lose along with the list.
    """
    seed = f"first list {member_id} {service} {predecessors}"
    digests = (hashlib.sha256(f"{seed} {index}".encode()) for index in range(wire.NAMES_MAX))
    return [one.digest()[:ID_BYTES].hex() for one in digests]


def append(
    ledger: Ledger, batch: Batch, service: Service, entries: dict[str, Identity], actor: str
) -> None:
    """Journal these entries under their grant IDs, and the service's list if it has none."""
    service_id = service.guest.guest_id
    if service_id not in ledger.list_services_with_list():
        batch.append(facts.SiteListCreated(service_id, service.name), actor)
    for grant_id, who in entries.items():
        fact = facts.SiteGranted(grant_id, service_id, service.name, who.name, who.holder_id)
        batch.append(fact, actor)
    if entries:
        batch.publish(BundleChanged(ledger.get_last_bundle_change_sequence()))


def withdraw(
    ledger: Ledger,
    batch: Batch,
    service: Service,
    who: Identity,
    actor: str,
    *,
    empties_list: bool = False,
) -> None:
    """Journal a withdrawal even if no grant is known, because another primary may have made one."""
    service_id = service.guest.guest_id
    grants = ledger.list_site_grants_of(who.person, who.holder_id)
    grant_ids = [one.grant_id for one in grants if one.service_id == service_id]
    subject = make_site_subject(service_id, who.holder_id or who.name)
    ended = ledger.list_ended_grants_of(who.person, who.holder_id)
    grant_ids += [grant_id for grant_id, site in ended if site == service.name]
    for grant_id in dict.fromkeys(grant_ids or [""]):
        fact = facts.GrantWithdrawn(
            grant_id, describe(who.name, service.name), subject, empties_list
        )
        record_revocation(ledger, batch, fact, actor)


def withdraw_all(ledger: Ledger, batch: Batch, people: Iterable[str], actor: str) -> None:
    """Take people off every list, so that a namesake starts with nothing."""
    for person in sorted(people):
        for service in _list_services_of(ledger, person):
            withdraw(ledger, batch, service, Identity(person), actor)
        for grant_id, site in dict(ledger.list_ended_grants_of(person)).items():
            fact = facts.GrantWithdrawn(grant_id, describe(person, site))
            record_revocation(ledger, batch, fact, actor)


def describe(name: str, site: str) -> str:
    return f"the access of {name} to {site}"


def seal(ledger: Ledger) -> sealed.SealedLists | None:
    """Return the lists for a trust bundle. If a merge has overfilled them, the newest give way."""
    directory = Directory(ledger)
    entries = list_entries(ledger, directory)[: wire.GRANTS_MAX]
    if not entries:
        return None
    listed = _choose_ids(ledger, directory, entries)
    visitors = []
    for who, ids in listed.items():
        holders = tuple(sealed_lists.seal(one, who.name) for one in ids)
        visitors.append(sealed.SealedVisitor(holders, is_machine=bool(who.holder_id)))
    indexes = {who: index for index, who in enumerate(listed)}
    grants: dict[str, list[sealed.SealedGrant]] = {}
    for row, who in entries:
        one = sealed.SealedGrant(bytes.fromhex(row.grant_id), indexes[who])
        grants.setdefault(row.service_id, []).append(one)
    sites = tuple(
        sealed.SealedSite(
            sealed_lists.hash_site(service.host.member_id, service.guest.service),
            sealed_lists.hash_holder(service_id),
            tuple(of_site),
        )
        for service_id, of_site in grants.items()
        if (service := find_service(ledger, service_id))
    )
    return sealed.SealedLists(sites, tuple(visitors))


def _choose_ids(
    ledger: Ledger, directory: Directory, entries: Sequence[Entry]
) -> dict[Identity, list[str]]:
    """Return what stands for each visitor. Marked certificates get the room that holders leave.

    A person's devices here are confirmed, with all their known certificates. A machine's entry
    confirms those that it had when it was last allowed, which putting a list back is not.
    """
    granted_at: dict[Identity, int] = {}
    for row, who in entries:
        sequence = ledger.get_first_grant_sequence(row.grant_id) if who.holder_id else 0
        granted_at[who] = max(sequence, granted_at.get(who, 0))
    chosen: dict[Identity, list[str]] = {}
    room = wire.HOLDERS_MAX
    for who in sorted(granted_at, key=lambda who: bool(who.holder_id)):
        chosen[who] = directory.list_holder_ids(who)[:room]
        room -= len(chosen[who])
    for who, ids in chosen.items():
        marked = _list_marked_ids(ledger, ids, granted_at[who] if who.holder_id else None)[:room]
        room -= len(marked)
        ids.extend(marked)
    return chosen
