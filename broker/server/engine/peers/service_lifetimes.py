"""The lifetime of a service's certificates, which is the policy's unless an operator chose one.

Releases up to 0.3.0 did not record that choice, and their grants keep the lifetime that they have.
"""

from broker.server.ledger.ledger import Ledger
from broker.server.ledger.rows import GuestRow
from broker.server.rules.policy.renewal_schedule import GUEST_LIFETIME_S_MAX


def get_lifetime_s(ledger: Ledger, guest: GuestRow) -> int:
    """Return the lifetime of the next certificate of a service or device."""
    if not guest.follows_policy or (mesh := ledger.mesh()) is None:
        return guest.lifetime_s
    return min(mesh.policy.leaf_lifetime_s, GUEST_LIFETIME_S_MAX)
