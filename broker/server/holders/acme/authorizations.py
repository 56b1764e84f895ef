"""Authorization status of the names in an ACME order: granted, validated or pending.

This module writes nothing, so clients may poll as often as they like.
"""

from collections.abc import Iterable

from broker.common.units import UnixSeconds
from broker.server.holders.acme.state import ACMEState
from broker.server.ledger.rows import ACMEOrderRow, GuestRow
from broker.server.rules.policy.names import canonicalize_sans
from broker.wire.certificates.acme import ACMEOrder, ACMEOrderView, OrderState
from broker.wire.certificates.challenges import WILDCARD_PREFIX, ACMEAuthorizationState
from broker.wire.certificates.guests import is_name_within_domains

GRANTED = ACMEAuthorizationState("granted")


def is_acme_open_to_any_client(acme: ACMEState) -> bool:
    """Return whether any client may obtain any unused name for which it passes a challenge."""
    return acme.settings.acme.mode == "open"


def name_needs_acme_challenge(acme: ACMEState, guest: GuestRow | None, name: str) -> bool:
    """Return whether the client must pass an ACME challenge for `name` (in canonical form)."""
    if guest is None:
        return is_acme_open_to_any_client(acme)
    if name in guest.names:
        return False
    return is_acme_open_to_any_client(acme) or is_name_within_domains(
        name.removeprefix(WILDCARD_PREFIX), guest.below
    )


def get_order_authorizations(
    acme: ACMEState, guest: GuestRow | None, order: ACMEOrderRow
) -> tuple[ACMEAuthorizationState, ...]:
    """Return the authorization status of each name in an ACME order.

    The result is empty if no name needs a challenge and no authorization was deactivated.
    """
    names = canonicalize_sans(order.names)
    challenge_names = {name for name in names if name_needs_acme_challenge(acme, guest, name)}
    # A failed challenge does not count against a name that has been granted since.
    recorded = {
        name: proof
        for name, proof in acme.ledger.acme_proofs(order.order_id).items()
        if name in challenge_names or proof.state == "deactivated"
    }
    if not challenge_names and not recorded:
        return ()
    pending = {
        name: _build_pending_authorization(acme, order.order_id, name) for name in challenge_names
    }
    return tuple(recorded.get(name) or pending.get(name, GRANTED) for name in names)


def _build_pending_authorization(
    acme: ACMEState, order_id: str, name: str
) -> ACMEAuthorizationState:
    attempt = acme.attempts.get((order_id, name))
    return (
        ACMEAuthorizationState("pending")
        if attempt is None
        else ACMEAuthorizationState("processing", attempt.item.challenge)
    )


def build_order_view(
    acme: ACMEState, guest: GuestRow | None, order: ACMEOrderRow, now: UnixSeconds
) -> ACMEOrderView:
    """Build the client's view of an order, including its current status."""
    proofs = get_order_authorizations(acme, guest, order)
    view = ACMEOrder(
        order_id=order.order_id,
        names=order.names,
        state=_compute_order_status(order, proofs, now),
        created_at=order.created_at,
        expires_at=order.expires_at,
        not_after=order.not_after,
        proofs=proofs,
        replaces=order.replaces,
    )
    return ACMEOrderView(view)


def _compute_order_status(
    order: ACMEOrderRow, proofs: Iterable[ACMEAuthorizationState], now: UnixSeconds
) -> OrderState:
    if order.serial:
        return "valid"
    states = {proof.state for proof in proofs}
    if order.expires_at <= now or states & {"invalid", "deactivated"}:
        return "invalid"
    return "pending" if states & {"pending", "processing"} else "ready"
