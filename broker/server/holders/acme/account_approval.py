"""Operator approval for ACME clients that have no invitation.

The operator compares four verification words, and the client's next attempt then succeeds. The
request uses the same approval queue as a joining host, with the account key in place of a CSR. The
words are derived from the account key and the names, so another client that requests the same names
gets different words.
"""

import hashlib
from functools import partial

from msgspec.structs import replace

from broker.common.display.wordlist import load_wordlist as wordlist
from broker.common.errors import ApprovalDeniedError
from broker.common.units import UnixSeconds
from broker.server.engine.core.batch import Batch
from broker.server.engine.core.caller import Caller
from broker.server.holders.acme.guest_labels import choose_guest_label, list_guest_label_candidates
from broker.server.holders.acme.state import ACMEState, forget_unapproved_account
from broker.server.holders.enrollment.approval_limits import check_approval_queue_has_room
from broker.server.holders.enrollment.approvals import TTL_S_MAX
from broker.server.holders.guests import grants
from broker.server.holders.guests.names import check_names_allowed_and_unused
from broker.server.ledger.rows import ACMEAccountRow, ApprovalRow, GuestRow
from broker.server.rules.policy import rules
from broker.server.rules.policy.renewal_schedule import GUEST_ACME_LIFETIME_S
from broker.wire.events import WorkAvailable
from broker.wire.hosts.verification_words import derive_verification_words
from broker.wire.ids import Service
from broker.wire.journal.facts import ACMEAccountBoundToGuest, ApprovalRequested

APPROVAL_METHOD = "acme"
APPROVAL_NOTE = "approving lets this ACME client obtain certificates{}"


def grant_names_if_operator_approved(
    acme: ACMEState,
    batch: Batch,
    caller: Caller,
    account: ACMEAccountRow,
    guest: GuestRow | None,
    names: tuple[str, ...],
) -> GuestRow | None:
    """Grant DNS names or IP addresses to an ACME client if an operator has approved them.

    The names go to the guest (a certificate holder without a node) that the account is bound to.

    Return the guest, or None if there is no valid approval.

    Raises:
        ApprovalDeniedError: The request was denied and the denial has not expired.
    """
    row = _find_request(acme, account, names)
    if row is None:
        return None
    if row.state == "denied" and row.expires_at > caller.now:
        reason_suffix = f": {row.reason}" if row.reason else ""
        raise ApprovalDeniedError(
            f"{row.operator or 'the CA'} denied the request for these names{reason_suffix}"
        )
    if row.state != "approved" or row.expires_at <= caller.now:
        return None
    guest = guest or _find_guest_granted_all_names(acme, names)
    if guest is None:
        params = grants.NewGuestParams(
            label=choose_guest_label(acme, names), names=names, lifetime_s=GUEST_ACME_LIFETIME_S
        )
        guest = grants.create_guest(acme.guests, batch, caller, params, row.operator)
    else:
        guest = grant_guest_more_names_and_domains(
            acme, batch, caller, guest, names, (), row.operator
        )
    bind_account_to_guest(acme, batch, account, guest.guest_id, row.approval_id)
    return guest


def request_operator_approval_of_names(
    acme: ACMEState,
    batch: Batch,
    caller: Caller,
    account: ACMEAccountRow,
    guest: GuestRow | None,
    names: tuple[str, ...],
) -> tuple[str, ...]:
    """Queue an approval request, or find the pending one, and return its verification words.

    Raises:
        NameNotAllowedError: A name violates the policy or is already in use.
        BusyError: The approval queue is full.
        ThrottledError: Too many pending requests come from this address.
        WithheldError: Another primary may exist, so no guest can be created.
    """
    row = _find_request(acme, account, names)
    if row is not None and row.state == "pending" and row.expires_at > caller.now:
        return row.words
    acme.authority.get_unlocked_issuer_or_raise()
    acme.node.require_no_other_primary_possible(caller.now_ms)
    existing_guest = guest or _find_guest_granted_all_names(acme, names)
    # Reject names that could never be granted before asking the operator.
    if existing_guest is None:
        label = check_names_for_new_guest(acme, names, caller.now)
    else:
        label = list_guest_label_candidates(acme, names)[0]
        check_names_allowed_and_unused(acme.guests, existing_guest, names, caller.now)
    check_approval_queue_has_room(
        acme.ledger.list_pending_approval_sources_and_hosts(), account.source, label
    )
    mesh = acme.node.require_active_primary_role()
    ttl_s = min(acme.settings.enrollment.approval_ttl.s, TTL_S_MAX)
    words = derive_verification_words(
        bytes.fromhex(account.key), mesh.pin, _hash_names(names), wordlist()
    )
    guest_suffix = f" for the device {existing_guest.label}" if existing_guest is not None else ""
    note = (
        f"{APPROVAL_NOTE.format(guest_suffix)}; "
        f"{rules.describe_approver_warnings(mesh.policy, account.source, names)}"
    )
    fact = ApprovalRequested(
        approval_id=acme.core.random_bytes(8).hex(),
        host=label,
        sans=names,
        csr=b"",
        key_hash=account.key,
        ticket_hash="",
        method=APPROVAL_METHOD,
        source=account.source,
        words=words,
        addresses=(),
        mesh_port=0,
        enroll_port=0,
        expires_at=UnixSeconds(caller.now + ttl_s),
        note=note[:1024],
    )
    batch.append(fact, APPROVAL_METHOD)
    if account.account_id in acme.unapproved_accounts:
        # The client stores the account URL, so the account must survive a broker restart.
        bind_account_to_guest(acme, batch, account, "", "")
    batch.publish(WorkAvailable(Service.APPROVAL))
    return words


def grant_guest_more_names_and_domains(
    acme: ACMEState,
    batch: Batch,
    caller: Caller,
    guest: GuestRow,
    names: tuple[str, ...],
    domains: tuple[str, ...],
    operator: str,
) -> GuestRow:
    """Grant more names and domains to a guest (a certificate holder that runs no node).

    Return the updated guest. Nothing is written if the guest already has all of them.
    """
    updated = replace(
        guest,
        names=tuple(dict.fromkeys((*guest.names, *names))),
        below=tuple(dict.fromkeys((*guest.below, *domains))),
    )
    if updated == guest:
        return guest
    return grants.update_names_and_lifetime(acme.guests, batch, caller, updated, operator)


def _find_guest_granted_all_names(acme: ACMEState, names: tuple[str, ...]) -> GuestRow | None:
    """Find the existing guest of type server that was already granted all of `names`.

    This lets an ACME client that lost its account reuse its guest record.
    """
    for guest in acme.ledger.list_guests_granted_name(names[0]):
        if not guest.is_service and guest.use == "server" and set(names) <= set(guest.names):
            return guest
    return None


def check_names_for_new_guest(acme: ACMEState, names: tuple[str, ...], now: UnixSeconds) -> str:
    """Check that a new guest could have these names, and return the label that it would get."""
    placeholder = GuestRow(
        guest_id=acme.core.random_bytes(grants.ID_BYTES).hex(),
        label=list_guest_label_candidates(acme, names)[1],
        names=names,
        use="server",
        lifetime_s=GUEST_ACME_LIFETIME_S,
        host_id="",
        below=(),
        created_at=now,
    )
    check_names_allowed_and_unused(acme.guests, placeholder, names, now)
    return choose_guest_label(acme, names)


def _find_request(
    acme: ACMEState, account: ACMEAccountRow, names: tuple[str, ...]
) -> ApprovalRow | None:
    rows = (
        acme.ledger.find_approval_by_host_and_key(label, account.key)
        for label in list_guest_label_candidates(acme, names)
    )
    matching = (row for row in rows if row is not None and set(row.sans) == set(names))
    return max(matching, key=lambda row: row.expires_at, default=None)


def bind_account_to_guest(
    acme: ACMEState, batch: Batch, account: ACMEAccountRow, guest_id: str, approval_id: str
) -> None:
    """Record an ACME account in the journal and bind it to a guest.

    With an empty `guest_id`, the account is recorded but stays unbound.
    """
    fact = ACMEAccountBoundToGuest(
        account_id=account.account_id,
        key=account.key,
        jwk=account.jwk,
        guest_id=guest_id,
        source=account.source,
        client=account.client,
        approval_id=approval_id,
        contact=account.contact,
    )
    batch.append(fact, APPROVAL_METHOD)
    batch.after_commit.append(partial(forget_unapproved_account, acme, account.account_id))


def _hash_names(names: tuple[str, ...]) -> str:
    return hashlib.sha256("\n".join(sorted(names)).encode()).hexdigest()
