"""Find the person or machine that a name means, and the holders that stand for it.

A list names a machine by its ID, and a person by their name. Holders are always IDs, so a label
that passes to another device takes no access with it.
"""

from collections.abc import Iterator
from functools import cache, cached_property, partial
from typing import NamedTuple

from broker.common import folding, person_names
from broker.common.errors import MalformedMessageError, NotFoundError
from broker.common.sentences import Command, Sentence, Wording
from broker.server.authority.names import owners
from broker.server.authority.sites import device_trust
from broker.server.ledger.features.site_lists import OwnedDevice, SiteGrantRow
from broker.server.ledger.ledger import Ledger
from broker.wire.people.sites import DEVICE_PREFIX, HOST_PREFIX, NAME_BYTES_MAX
from broker.wire.reasons import Reason
from broker.wire.revocation.checks import MEMBER_PREFIX

_MACHINE_PREFIXES = (DEVICE_PREFIX, HOST_PREFIX, MEMBER_PREFIX)


class Identity(NamedTuple):
    """Whom an entry admits. `holder_id` is a machine's, and empty for a person."""

    name: str
    holder_id: str = ""

    @property
    def person(self) -> str:
        return "" if self.holder_id else self.name


def normalize(text: str) -> str:
    """Return a name as the lists have it."""
    name = person_names.normalize(text)
    return MEMBER_PREFIX + name.removeprefix(HOST_PREFIX) if name.startswith(HOST_PREFIX) else name


class Directory:
    """The people and machines in one state of the ledger."""

    def __init__(self, ledger: Ledger) -> None:
        self._ledger = ledger
        self._known: dict[str, Identity] = {}
        self._owners: set[str] | None = None
        self._is_confirmed = cache(partial(device_trust.is_confirmed, ledger))

    @cached_property
    def _devices(self) -> dict[str, list[OwnedDevice]]:
        by_person: dict[str, list[OwnedDevice]] = {}
        for device in self._ledger.list_owned_client_devices():
            by_person.setdefault(device.person, []).append(device)
        return by_person

    def list_devices(self, who: Identity, *, confirmed: bool) -> list[OwnedDevice]:
        return [
            device
            for device in self._devices.get(who.person, ())
            if self._is_confirmed(device.guest_id) == confirmed
        ]

    def list_usable_labels(self, who: Identity, now: int, *, confirmed: bool) -> tuple[str, ...]:
        """Return the devices that have a valid certificate, which one whose link closed has not."""
        return tuple(
            device.label
            for device in self.list_devices(who, confirmed=confirmed)
            if self._ledger.has_valid_guest_certificate(device.guest_id, now)
        )

    def list_sign_ins(self, who: Identity) -> list[str]:
        """Return the account that has the person's name. Another may have lost it in a merge."""
        return self._ledger.list_person_ids(who.person)[:1] if who.person else []

    def list_holder_ids(self, who: Identity) -> list[str]:
        if who.holder_id:
            return [who.holder_id]
        devices = self.list_devices(who, confirmed=True)
        return [*(one.guest_id for one in devices), *self.list_sign_ins(who)]

    def identify(self, grant: SiteGrantRow) -> Identity | None:
        """Return whom an entry admits, or None if that is a machine which has been revoked."""
        if grant.person:
            return Identity(grant.person)
        if (member := self._ledger.member(grant.holder_id)) is not None:
            is_active = member.state == "active"
            return Identity(MEMBER_PREFIX + member.host, member.member_id) if is_active else None
        guest = self._ledger.get_guest(grant.holder_id)
        is_active = guest is not None and guest.is_active
        return (
            Identity(DEVICE_PREFIX + guest.label, guest.guest_id) if guest and is_active else None
        )

    def look_up(self, text: str, now: int) -> Identity | None:
        """Return the current person or machine that a name means."""
        self._known = self._known or {one.name: one for one in self._iter_known(now)}
        return self._known.get(text) or self._known.get(normalize(text))

    def find(
        self, text: str, now: int, *, or_former: bool = False, or_deviceless: bool = False
    ) -> Identity:
        """Return whom a name means. With `or_former`, it may be a person who has nothing left.

        With `or_deviceless`, it may be one whose devices were revoked, but whose access goes on.

        Raises:
            NotFoundError: Nobody has this name. The hint has the nearest ones.
            MalformedMessageError: The name is too long for a list.
        """
        is_listed = bool(text and self._ledger.list_site_grants_of(text))
        is_person = is_listed and not text.startswith(_MACHINE_PREFIXES)
        found = Identity(text) if is_person else self.look_up(text, now)  # which reads everybody
        if found is None and or_former and self._ledger.was_person_listed(normalize(text)):
            found = Identity(normalize(text))
        if found is None and or_deviceless:
            found = self._find_deviceless(normalize(text), now)
        if found is None:
            raise NotFoundError(
                f"no person or machine is named {person_names.quote(text)}",
                hint=self.advise(text),
                reason=Reason.NAME_UNKNOWN,
            )
        if len(found.name.encode()) > NAME_BYTES_MAX:
            raise MalformedMessageError(
                f"{person_names.quote(found.name)} is longer than the {NAME_BYTES_MAX} bytes that "
                "a list allows",
                hint="use a shorter name",
            )
        return found

    def _find_deviceless(self, name: str, now: int) -> Identity | None:
        is_person = not name.startswith(_MACHINE_PREFIXES)
        if not (is_person and name in self._ledger.list_device_owners_not_ended()):
            return None
        owners.require_distinct(self._ledger, name, now)
        return Identity(name)

    def has_credentials(self, person: str, now: int) -> bool:
        return person in self._list_owners(now)

    def _list_owners(self, now: int) -> set[str]:
        if self._owners is None:
            self._owners = owners.list_owners(self._ledger, now)
        return self._owners

    def _iter_known(self, now: int) -> Iterator[Identity]:
        """Omit owners who are named like a machine, so that none can take the place of one."""
        ledger = self._ledger
        people = {one.person for one in ledger.list_site_grants() if one.person}
        people |= self._list_owners(now)
        yield from (
            Identity(one) for one in sorted(people) if not one.startswith(_MACHINE_PREFIXES)
        )
        for member_id, host in ledger.list_active_member_ids_and_hosts():
            yield Identity(MEMBER_PREFIX + host, member_id)
        for guest in ledger.search_active_guests(""):
            if guest.use == "client":
                yield Identity(DEVICE_PREFIX + guest.label, guest.guest_id)

    def advise(self, text: str) -> Wording:
        """Return the likely correction of a name that `look_up` did not find."""
        name = normalize(text)
        known = self._known
        if machine := known.get(DEVICE_PREFIX + name):
            owner = self._ledger.get_person(machine.holder_id)
            return f"{name} is a device; give " + (
                f"its owner {owner}, or {machine.name} for it alone" if owner else machine.name
            )
        if machine := known.get(MEMBER_PREFIX + name):
            return f"{name} is a host; give {HOST_PREFIX}{name}"
        import difflib  # noqa: PLC0415 (costs memory on every node, and only a typo needs it)

        addresses = [other for other in known if other.partition("@")[0] == name]
        alike = [
            other for other in known if folding.fold_accents(other) == folding.fold_accents(name)
        ]
        if nearest := addresses or alike or difflib.get_close_matches(name, known):
            return f"did you mean {' or '.join(nearest[:3])}?"
        if name.startswith(_MACHINE_PREFIXES):
            return Sentence(
                t"see {Command('certmesh device list')}, or {Command('certmesh host list')}"
            )
        make = Command(
            "certmesh device make DEVICE --use client --owner PERSON --link", on="the primary"
        )
        return Sentence(t"add the person first, on the dashboard or {make}")
