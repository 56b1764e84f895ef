"""Guard the devices through which people and machines get into sites."""

import shlex

from broker.common import person_names
from broker.common.errors import ConflictError, ForbiddenError
from broker.common.sentences import Command, Sentence
from broker.common.units import Millis
from broker.server.authority.sites import device_trust, lists
from broker.server.engine.node.state import NodeState
from broker.server.ledger.ledger import Ledger
from broker.server.ledger.rows import GuestRow
from broker.wire.monitoring.problems import Problem, ProblemCode, build_warning


def require_unlisted(ledger: Ledger, label: str, person: str) -> None:
    """Refuse a caller without the scope `admin` a device that is listed, or whose owner is."""
    guest_ids = [one.guest_id for one in ledger.list_active_guests_by_label(label)]
    people = {person_names.normalize(person), *map(ledger.get_person, guest_ids)}
    if any(map(ledger.is_person_listed, people)) or any(map(ledger.is_machine_listed, guest_ids)):
        raise ForbiddenError(
            f"{label} or its owner is on a site's list, so only an administrator can add it or "
            "sign for it",
            hint="ask an administrator, or use a token with the scope admin",
        )


def check_new_owner(
    node: NodeState, guest_id: str, label: str, person: str, now_ms: Millis
) -> None:
    """Check that a client device may leave its owner, and may count for `person`."""
    ledger = node.ledger
    present = ledger.get_person(guest_id)
    if present != person and ledger.is_person_listed(present):
        # A restore or a rollback could undo a change of owner, but not a revocation.
        raise ConflictError(
            f"{label} belongs to {present}, who is on a site's list, so it cannot change its owner",
            hint=t"revoke it, and add it again: {Command(f'certmesh device revoke {label}')}",
        )
    if ledger.is_person_listed(person):
        node.require_no_other_primary_possible(now_ms)
    require_room(ledger, person)


def require_room(ledger: Ledger, person: str) -> None:
    """Check that the lists can take another client device of this person."""
    if ledger.is_person_listed(person):
        lists.require_room(ledger, devices=1)


def list_opened_sites(ledger: Ledger, guest_id: str) -> tuple[str, ...]:
    """Return the sites that a device opens through its owner."""
    person = ledger.get_person(guest_id)
    if not (ledger.is_person_listed(person) and device_trust.is_client(ledger, guest_id)):
        return ()
    is_confirmed = device_trust.is_confirmed(ledger, guest_id)
    return lists.list_sites_of(ledger, [person]) if is_confirmed else ()


def warn_if_unconfirmed(ledger: Ledger, guest: GuestRow) -> tuple[Problem, ...]:
    person = ledger.get_person(guest.guest_id)
    is_listed = guest.use == "client" and ledger.is_person_listed(person)
    if not is_listed or device_trust.is_confirmed(ledger, guest.guest_id):
        return ()
    text = Sentence(
        t"{guest.label} opens none of {person}'s sites, because it was added or renewed without "
        t"the scope admin; if only {person} has its keys, confirm it: "
        t"{Command(f'certmesh person assign {shlex.join((guest.label, person))} --kind device')}"
    )
    return (build_warning(ProblemCode.GUEST_UNCONFIRMED, text, guest.label),)
