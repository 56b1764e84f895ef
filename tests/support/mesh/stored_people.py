"""Store a person without the checks of a new name, as an earlier release or a merge can."""

from broker.wire.journal.facts import OwnerSet
from tests.support.mesh.site_lists import make_device


def make_stored_person(node, label, person):
    """Return the holder ID of the person's new device."""
    guest_id = make_device(node, label)
    fact = OwnerSet(guest_id, "device", label, person, by_admin=True)
    node.broker.dispatch_request_batch([], lambda batch: batch.append(fact, "ann"))
    return guest_id
