"""The lifetime of a service's certificates, which is the policy's unless an operator chose one.

That choice is read from the grant's few journal records, so a policy change rewrites no grant.
Releases up to 0.3.0 did not record it, and their grants keep the lifetime that they have.
"""

from broker.server.ledger.ledger import Ledger
from broker.server.ledger.rows import GuestRow
from broker.server.rules.policy.renewal_schedule import GUEST_LIFETIME_S_MAX
from broker.wire.facts import GuestCreated, GuestNamesChanged


def follows_policy(ledger: Ledger, guest: GuestRow) -> bool:
    records = (
        ledger.list_name_and_account_change_records(guest.guest_id) if guest.is_service else []
    )
    for _, _, fact in reversed(records):
        # A choice with another lifetime was overwritten, by a merge or by an older primary.
        if (
            isinstance(fact, GuestCreated | GuestNamesChanged)
            and fact.follows_policy is not None
            and fact.lifetime_s == guest.lifetime_s
        ):
            return fact.follows_policy
    return False


def get_lifetime_s(ledger: Ledger, guest: GuestRow) -> int:
    """Return the lifetime of the next certificate of a service or device."""
    if not guest.is_service or (mesh := ledger.mesh()) is None:
        return guest.lifetime_s
    policy_s = min(mesh.policy.leaf_lifetime_s, GUEST_LIFETIME_S_MAX)
    is_policy = policy_s == guest.lifetime_s or follows_policy(ledger, guest)
    return policy_s if is_policy else guest.lifetime_s
