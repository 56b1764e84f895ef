"""Find out who had a device's label before.

A list in a proxy's URL admits by label, so it admits whoever has the label next. The mesh does not
know these lists, so the warning is conditional. A person whose access was ended is not the same as
a later one with that name.
"""

from broker.server.authority.names import owners
from broker.server.ledger.ledger import Ledger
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


def _has_owner_left(ledger: Ledger, device: GuestRow) -> bool:
    """Return whether the owner's access was ended. An unowned device ends by its name."""
    person = ledger.get_person(device.guest_id)
    assigned = ledger.get_owner_record(device.guest_id)
    for ending in ledger.list_access_endings():
        assert isinstance(ending.fact, AccessEnded)
        if person and assigned:
            if person in ending.fact.people and ending.logical_time > assigned.logical_time:
                return True
        elif ending.logical_time.at == device.revoked_at and _is_named(device, ending.fact):
            return True
    return False


def _is_named(device: GuestRow, ending: AccessEnded) -> bool:
    name = owners.normalize(ending.person).partition("@")[0]
    return name in device.label or device.label in ending.also


def _warn(label: str, earlier: str) -> tuple[Problem, ...]:
    text = (
        f"the name {label} last belonged to {earlier}; if a proxy lists {label} in its check URL, "
        "it now admits this device, so take the name out of that URL, or revoke the device and "
        "choose another name"
    )
    return (build_warning(ProblemCode.GUEST_NAME_REUSED, text, label),)
