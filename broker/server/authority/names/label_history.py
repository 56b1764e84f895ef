"""Find out who had a device's label before.

A list in a proxy's URL admits by label, so it admits whoever has the label next. The mesh knows
only the lists in use, so the warning is conditional. A person whose access was ended is not the
same as a later one with that name.
"""

from broker.common import person_names
from broker.server.ledger.ledger import Ledger
from broker.server.ledger.queries.split_brain_merge import HistoryRecord
from broker.server.ledger.rows import GuestRow
from broker.wire.journal.facts import AccessEnded
from broker.wire.monitoring.problems import Problem, ProblemCode, build_warning


def has_other_owner(ledger: Ledger, label: str, person: str) -> bool:
    """Return whether any device with this label was not this person's, or had no owner."""
    devices = ledger.list_guests_by_label(label)
    return any(
        ledger.get_person(one.guest_id) != person or _has_owner_left(ledger, one) for one in devices
    )


def warn_if_passed(ledger: Ledger, label: str, person: str) -> tuple[Problem, ...]:
    """Warn if the label last was somebody else's. Call this before `person` gets the device.

    The text names nobody, because a caller without the scope `admin` may not read owners.
    """
    for device in ledger.list_guests_by_label(label):
        earlier = ledger.get_person(device.guest_id)
        if earlier and earlier != person:
            return _warn(label, "another person")
        if not device.is_active and _has_owner_left(ledger, device):
            return _warn(label, "a person whose access was ended")
        if earlier or not device.is_active:
            break
    return ()


def has_left_since(ledger: Ledger, person: str, record: HistoryRecord) -> bool:
    """Return whether a person's access was ended after this record."""
    return any(
        isinstance(ending.fact, AccessEnded)
        and person in ending.fact.people
        and ending.logical_time > record.logical_time
        for ending in ledger.list_access_endings()
    )


def was_ended_without_owner(ledger: Ledger, label: str) -> bool:
    """Return whether an unowned device with this label was revoked with a person's access."""
    revoked = (one for one in ledger.list_guests_by_label(label) if not one.is_active)
    return any(
        not ledger.get_person(one.guest_id) and _has_owner_left(ledger, one) for one in revoked
    )


def _has_owner_left(ledger: Ledger, device: GuestRow) -> bool:
    """Return whether the owner's access was ended. An unowned device ends by its name."""
    person = ledger.get_person(device.guest_id)
    if person and (assigned := ledger.get_owner_record(device.guest_id)):
        return has_left_since(ledger, person, assigned)
    return any(
        isinstance(ending.fact, AccessEnded)
        and ending.logical_time.at == device.revoked_at
        and _is_named(device, ending.fact)
        for ending in ledger.list_access_endings()
    )


def _is_named(device: GuestRow, ending: AccessEnded) -> bool:
    name = person_names.normalize(ending.person).partition("@")[0]
    return name in device.label or device.label in ending.also


def _warn(label: str, earlier: str) -> tuple[Problem, ...]:
    text = (
        f"the name {label} last belonged to {earlier}; if a proxy lists {label} in its check URL, "
        "it now admits this device, so take the name out of that URL, or revoke the device and "
        "choose another name"
    )
    return (build_warning(ProblemCode.GUEST_NAME_REUSED, text, label),)
