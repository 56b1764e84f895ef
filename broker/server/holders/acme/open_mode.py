"""ACME mode `open`: any client may obtain an unused name by passing a challenge.

No operator approval is needed. With its first certificate, the client is recorded as a guest (a
certificate holder that runs no node). Its names are stored in the guest's `domains`, which always
require a challenge, and not in its pre-authorized names, so every renewal requires a new challenge.
"""

from broker.common.errors import ThrottledError
from broker.server.engine.core.batch import Batch
from broker.server.engine.core.caller import Caller
from broker.server.engine.core.logic.write_limits import RateQuota
from broker.server.holders.acme import account_approval
from broker.server.holders.acme.authorizations import name_needs_acme_challenge
from broker.server.holders.acme.guest_labels import choose_guest_label, list_guest_label_candidates
from broker.server.holders.acme.state import ACMEState
from broker.server.holders.guests.grants import NewGuestParams, create_guest
from broker.server.holders.guests.names import (
    check_names_allowed_and_unused,
    find_ungranted_names,
    normalize_acme_challenge_domains,
)
from broker.server.ledger.rows import ACMEAccountRow, GuestRow
from broker.server.rules.policy.renewal_schedule import GUEST_ACME_LIFETIME_S

OPERATOR = "acme"
NEW_CLIENT_ORDER_QUOTA = RateQuota(20, 60_000)
"""Orders per source address from clients without a certificate. Each writes a journal row."""


def check_names_allowed(
    acme: ACMEState,
    batch: Batch,
    caller: Caller,
    account: ACMEAccountRow,
    guest: GuestRow | None,
    names: tuple[str, ...],
) -> None:
    """Check that a client may order these names in open mode.

    Raises:
        NameNotAllowedError: A name violates the policy or is already in use.
        ConflictError: No label is available for these names.
        WithheldError: Another primary may exist, so no guest can be created.
        ThrottledError: New clients at this address have placed too many orders.
    """
    target_guest = guest or _find_guest_that_validated_names(acme, names)
    new_names = names if target_guest is None else find_ungranted_names(target_guest, names)
    if new_names:
        acme.node.require_no_other_primary_possible(caller.now_ms)
    if target_guest is None:
        account_approval.check_names_for_new_guest(acme, names, caller.now)
    else:
        challenge_names = tuple(
            name for name in names if name_needs_acme_challenge(acme, target_guest, name)
        )
        check_names_allowed_and_unused(acme.guests, target_guest, challenge_names, caller.now)
    if guest is not None:
        return
    if not acme.core.write_limiter.try_acquire(
        ("acme", account.source), caller.now_ms, NEW_CLIENT_ORDER_QUOTA
    ):
        raise ThrottledError(
            f"too many orders from new clients at {account.source}",
            retry_after_ms=NEW_CLIENT_ORDER_QUOTA.every_ms,
        )
    if account.account_id in acme.unapproved_accounts:
        # The order survives a broker restart, so the account must too.
        account_approval.bind_account_to_guest(acme, batch, account, "", "")


def get_or_create_guest(
    acme: ACMEState,
    batch: Batch,
    caller: Caller,
    account: ACMEAccountRow,
    guest: GuestRow | None,
    names: tuple[str, ...],
) -> GuestRow:
    """Record the validated names on the account's guest, creating the guest if necessary."""
    if guest is not None:
        return account_approval.grant_guest_more_names_and_domains(
            acme, batch, caller, guest, (), find_ungranted_names(guest, names), OPERATOR
        )
    guest = _find_guest_that_validated_names(acme, names)
    if guest is None:
        lifetime_s = GUEST_ACME_LIFETIME_S
        params = NewGuestParams(
            label=choose_guest_label(acme, names), lifetime_s=lifetime_s, below=names
        )
        guest = create_guest(acme.guests, batch, caller, params, OPERATOR)
    account_approval.bind_account_to_guest(acme, batch, account, guest.guest_id, "")
    return guest


def _find_guest_that_validated_names(acme: ACMEState, names: tuple[str, ...]) -> GuestRow | None:
    """Find the guest that previously passed challenges for exactly `names`.

    This lets an ACME client that lost its account reuse its guest record.
    """
    domains = set(normalize_acme_challenge_domains(names))
    for label in list_guest_label_candidates(acme, names):
        guest = acme.ledger.find_active_guest_by_label(label)
        if guest is None or guest.is_service or guest.names or guest.use != "server":
            continue
        if set(guest.below) == domains:
            return guest
    return None
