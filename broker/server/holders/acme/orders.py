"""ACME order handlers: new order, status, finalization and certificate download.

Granted names need no challenge, so an order for them is ready immediately. Names under a granted
domain, and all names in mode `open`, need one. Finalization is idempotent: a client that retries
after a dropped connection or a failover gets the same certificate.
"""

from broker.common import errors
from broker.common.duration import format_duration_floor
from broker.common.units import HOUR_S, UnixSeconds
from broker.server.authority.signing.issue import (
    cap_not_after_at_cross_cert_expiry,
    get_issuer_chain_for_leaf,
)
from broker.server.engine.core.batch import Batch
from broker.server.engine.core.caller import Caller
from broker.server.engine.core.handler import handler
from broker.server.holders.acme import account_approval, accounts, authorizations, open_mode
from broker.server.holders.acme.state import ACMEState
from broker.server.holders.guests.issue import GuestCertificateParams, issue_guest_certificate
from broker.server.holders.guests.names import (
    check_names_allowed_and_unused,
    list_names_needing_acme_challenge,
)
from broker.server.ledger.rows import ACMEAccountRow, ACMEOrderRow, GuestRow
from broker.server.rules.pki.csr import CertificateRequest, parse_csr
from broker.server.rules.policy.names import canonicalize_sans
from broker.server.rules.policy.renewal_schedule import GUEST_ACME_LIFETIME_S
from broker.wire.certificates.acme import (
    ACMECertificate,
    ACMEOrderList,
    ACMEOrderView,
    FinalizeACMEOrder,
    GetACMECertificate,
    GetACMEOrder,
    ListACMEOrders,
    PlaceACMEOrder,
)
from broker.wire.certificates.challenges import ACMEAuthorizationState
from broker.wire.ids import Service
from broker.wire.journal.facts import OrderPlaced

ORDER_LIFETIME_S = 7 * 86_400
OPEN_ORDERS_MAX = 20
"""Different sets of names for which an account may have unfinalized orders."""
PARALLEL_ORDERS_MAX = 4
"""Unfinalized orders for one set of names, such as one each for an RSA and an ECDSA key."""
LISTED_ORDERS_MAX = 1_000
HOURLY_ORDERS_MAX = 60
RETRY_AFTER_MS = 60_000
CERTIFICATE_LIFETIME_S_MIN = 60


@handler(by=Service.ACME)
def place_order(
    acme: ACMEState, batch: Batch, caller: Caller, request: PlaceACMEOrder
) -> ACMEOrderView:
    """Create an ACME order, or request operator approval if the names are not granted yet."""
    acme.node.require_active_primary_role()
    account = accounts.authenticate_account(acme, request.signer)
    names = canonicalize_sans(request.names)
    guest = accounts.find_active_guest_for_account(acme, account)

    if authorizations.is_acme_open_to_any_client(acme):
        open_mode.check_names_allowed(acme, batch, caller, account, guest, names)
    elif guest is None or not _may_guest_order_names(acme, guest, names, caller.now):
        if guest is None and accounts.is_eab_required(acme):
            raise accounts.build_eab_required_error()
        approved_guest = account_approval.grant_names_if_operator_approved(
            acme, batch, caller, account, guest, names
        )
        if approved_guest is None:
            return ACMEOrderView(
                None,
                account_approval.request_operator_approval_of_names(
                    acme, batch, caller, account, guest, names
                ),
            )
        guest = approved_guest
    _check_not_after_within_limits(acme, guest, request.not_after, caller.now)
    _require_guest_owns_replaced_cert(acme, guest, request.replaced_serial, names)
    order = _get_or_create_order(acme, batch, caller, account, request)
    return authorizations.build_order_view(acme, guest, order, caller.now)


@handler(by=Service.ACME)
def get_order(
    acme: ACMEState, _batch: Batch, caller: Caller, request: GetACMEOrder
) -> ACMEOrderView:
    acme.node.require_active_primary_role()
    account = accounts.authenticate_account(acme, request.signer)
    order = get_account_order_or_raise(acme, account, request.order_id)
    return authorizations.build_order_view(
        acme, accounts.find_active_guest_for_account(acme, account), order, caller.now
    )


@handler(by=Service.ACME)
def list_orders(
    acme: ACMEState, _batch: Batch, caller: Caller, request: ListACMEOrders
) -> ACMEOrderList:
    acme.node.require_active_primary_role()
    account_id = accounts.authenticate_account(acme, request.signer).account_id
    return ACMEOrderList(
        tuple(acme.ledger.list_acme_order_ids(account_id, caller.now, LISTED_ORDERS_MAX))
    )


@handler(by=Service.ACME)
def finalize_order(
    acme: ACMEState, batch: Batch, caller: Caller, request: FinalizeACMEOrder
) -> ACMEOrderView:
    """Issue the order's certificate. A retry with the same key returns the existing result."""
    acme.node.require_active_primary_role()
    account = accounts.authenticate_account(acme, request.signer)
    order = get_account_order_or_raise(acme, account, request.order_id)
    guest = accounts.find_active_guest_for_account(acme, account)
    csr = parse_csr(request.csr)
    if order.serial:
        issued = acme.ledger.get_guest_certificate(order.serial)
        if issued is not None and issued.key_hash == csr.key_hash:
            return authorizations.build_order_view(acme, guest, order, caller.now)
        raise errors.ConflictError(
            "this order was already finalized with a different key", hint="place a new order"
        )
    if min(order.expires_at, order.not_after or order.expires_at) <= caller.now:
        raise errors.ConflictError("this order has expired", hint="place a new order")
    names = canonicalize_sans(order.names)
    proven = _get_validated_names_or_raise(
        authorizations.get_order_authorizations(acme, guest, order), names
    )
    if csr.key_hash == request.own_key:
        raise errors.CSRRejectedError("the certificate key must differ from the account key")
    _check_csr_names_match_order(csr, names)
    if authorizations.is_acme_open_to_any_client(acme):
        guest = open_mode.get_or_create_guest(acme, batch, caller, account, guest, names)
    if guest is None:
        raise errors.ConflictError(
            "the device of this account was revoked",
            hint="ask the CA operator for a new invitation",
        )
    lifetime_s = order.not_after - caller.now if order.not_after else 0
    certificate_order = GuestCertificateParams(
        request=csr,
        names=names,
        way="acme",
        lifetime_s=lifetime_s,
        proven=proven,
        order_id=order.order_id,
    )
    issue_guest_certificate(acme.guests, batch, caller, guest, certificate_order)
    return authorizations.build_order_view(
        acme, guest, get_account_order_or_raise(acme, account, order.order_id), caller.now
    )


@handler(by=Service.ACME)
def get_certificate(
    acme: ACMEState, _batch: Batch, _caller: Caller, request: GetACMECertificate
) -> ACMECertificate:
    """Return the order's certificate and its issuer chain."""
    acme.node.require_active_primary_role()
    order = get_account_order_or_raise(
        acme, accounts.authenticate_account(acme, request.signer), request.order_id
    )
    issued = acme.ledger.get_guest_certificate(order.serial) if order.serial else None
    if issued is None:
        raise errors.NotFoundError("this order has no certificate")
    chain = get_issuer_chain_for_leaf(acme.authority, issued.certificate, issued.not_after)
    return ACMECertificate(issued.certificate, chain.issuing, chain.cross)


def _may_guest_order_names(
    acme: ACMEState, guest: GuestRow, names: tuple[str, ...], now: UnixSeconds
) -> bool:
    """Return whether the guest may have all these names, possibly after passing challenges.

    Raises:
        NameNotAllowedError: A name is not granted and the CA serves only invited clients, or a name
            is unavailable even with a challenge.
    """
    try:
        unproven = list_names_needing_acme_challenge(guest, names)
    except errors.NameNotAllowedError:
        if accounts.is_eab_required(acme):
            raise
        return False
    if unproven:
        check_names_allowed_and_unused(acme.guests, guest, unproven, now)
    return True


def _get_validated_names_or_raise(
    proofs: tuple[ACMEAuthorizationState, ...], names: tuple[str, ...]
) -> tuple[str, ...]:
    """Return the names that passed a challenge.

    Raises:
        ConflictError: A challenge failed or has not finished.
    """
    for name, proof in zip(names, proofs, strict=False):
        if proof.state == "deactivated":
            raise errors.ConflictError(
                f"the authorization for {name} was deactivated", hint="place a new order"
            )
        if proof.state == "invalid":
            raise errors.ConflictError(
                f"validation of {name} failed: {proof.detail}", hint="place a new order"
            )
        if proof.state in {"pending", "processing"}:
            raise errors.ConflictError(
                f"{name} has not been validated yet", hint="complete one of its challenges"
            )
    states = zip(names, proofs, strict=False)
    return tuple(name for name, proof in states if proof.state == "valid")


def _check_not_after_within_limits(
    acme: ACMEState, guest: GuestRow | None, not_after: UnixSeconds | None, now: UnixSeconds
) -> None:
    if not_after is None:
        return
    lifetime_s = guest.lifetime_s if guest is not None else GUEST_ACME_LIFETIME_S
    latest = min(now + lifetime_s, acme.authority.get_unlocked_issuer_or_raise().not_after)
    latest = cap_not_after_at_cross_cert_expiry(acme.authority, latest, now)
    if not now + CERTIFICATE_LIFETIME_S_MIN <= not_after <= latest:
        guest_suffix = f" of {guest.label}" if guest is not None else ""
        raise errors.MalformedMessageError(
            f"notAfter for a certificate{guest_suffix} must be within "
            f"{format_duration_floor(max(0, latest - now))} from now",
            hint="omit notAfter",
        )


def _require_guest_owns_replaced_cert(
    acme: ACMEState, guest: GuestRow | None, serial: str, names: tuple[str, ...]
) -> None:
    """Check that the certificate an order replaces is the guest's own (RFC 9773, section 5).

    A certificate that is unknown or revoked is not checked. The client may have it from another CA,
    from before a restore or from an earlier invitation, and must still be able to renew it.
    """
    replaced = acme.ledger.get_guest_certificate(serial) if serial else None
    if replaced is None or replaced.state == "revoked" or guest is None:
        return
    if replaced.guest_id != guest.guest_id:
        raise errors.ForbiddenError(
            "the certificate in replaces belongs to another device", hint="omit replaces"
        )
    if set(names).isdisjoint(replaced.names):
        raise errors.MalformedMessageError(
            "the certificate in replaces has none of the ordered names", hint="omit replaces"
        )


def _get_or_create_order(
    acme: ACMEState, batch: Batch, caller: Caller, account: ACMEAccountRow, request: PlaceACMEOrder
) -> ACMEOrderRow:
    """Create an order, unless the request repeats one that is still open."""
    open_orders = acme.ledger.list_open_acme_orders(account.account_id, caller.now)
    repeated = _find_reusable_open_order(acme, request, open_orders, caller.now)
    if repeated is not None:
        return repeated
    _check_order_limits(acme, request, open_orders, caller.now)
    expires_at = UnixSeconds(caller.now + ORDER_LIFETIME_S)
    fact = OrderPlaced(
        order_id=acme.core.random_bytes(16).hex(),
        account_id=account.account_id,
        names=request.names,
        expires_at=min(expires_at, request.not_after or expires_at),
        not_after=request.not_after,
        replaces=request.replaces,
    )
    batch.append(fact, accounts.ACTOR)
    return get_account_order_or_raise(acme, account, fact.order_id)


def _find_reusable_open_order(
    acme: ACMEState, request: PlaceACMEOrder, open_orders: list[ACMEOrderRow], now: UnixSeconds
) -> ACMEOrderRow | None:
    """Return an identical open order to reuse for a new-order request, or None to create one.

    A client that keeps failing before it finalizes gets its last order again, so that it does not
    use up the account's limits.

    Raises:
        AlreadyEnrolledError: A different order already replaces the same certificate.
    """
    same = [
        order
        for order in open_orders
        if (order.names, order.not_after, order.replaces)
        == (request.names, request.not_after, request.replaces)
    ]
    if not request.replaces:
        is_full = len(same) >= PARALLEL_ORDERS_MAX and same[0].expires_at > now + HOUR_S
        return same[0] if is_full else None
    replacing = acme.ledger.find_acme_order_replacing_certificate(
        request.signer.account_id, request.replaces, now
    )
    if replacing is not None and replacing not in same:
        raise errors.AlreadyEnrolledError(
            "another order already replaces this certificate", hint="omit replaces"
        )
    return replacing


def _check_order_limits(
    acme: ACMEState, request: PlaceACMEOrder, open_orders: list[ACMEOrderRow], now: UnixSeconds
) -> None:
    """Enforce the account's limits on orders per hour and on unfinalized orders."""
    account_id = request.signer.account_id
    if acme.ledger.count_acme_orders_since(account_id, now - HOUR_S) >= HOURLY_ORDERS_MAX:
        raise errors.ThrottledError(
            f"this account has reached the limit of {HOURLY_ORDERS_MAX} orders per hour",
            retry_after_ms=10 * RETRY_AFTER_MS,
        )
    name_sets = {request.names, *(order.names for order in open_orders)}
    if (
        len(name_sets) > OPEN_ORDERS_MAX
        or len(open_orders) >= OPEN_ORDERS_MAX * PARALLEL_ORDERS_MAX
    ):
        raise errors.BusyError(
            "this account has too many unfinalized orders",
            hint="finalize them, or deactivate their authorizations",
            retry_after_ms=RETRY_AFTER_MS,
        )


def get_account_order_or_raise(
    acme: ACMEState, account: ACMEAccountRow, order_id: str
) -> ACMEOrderRow:
    """Return the order. Raises `NotFoundError` if it is unknown or belongs to another account."""
    order = acme.ledger.get_acme_order(order_id)
    if order is None or order.account_id != account.account_id:
        raise errors.NotFoundError("this account has no such order")
    return order


def _check_csr_names_match_order(csr: CertificateRequest, names: tuple[str, ...]) -> None:
    """Raise `CSRRejectedError` unless the CSR has exactly the names of the order."""
    common_name = (csr.common_name,) if csr.common_name else ()
    requested = set(canonicalize_sans((*common_name, *csr.sans)))
    ordered = set(names)
    if requested == ordered:
        return
    extra = sorted(requested - ordered)
    missing = sorted(ordered - requested)
    parts = [f"it adds {', '.join(extra)}"] if extra else []
    parts += [f"it omits {', '.join(missing)}"] if missing else []
    raise errors.CSRRejectedError(
        f"the CSR does not match the names in the order: {' and '.join(parts)}",
        hint="order exactly the names that are in the CSR",
    )
