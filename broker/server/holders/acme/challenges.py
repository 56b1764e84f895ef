"""ACME challenge validation: queue work for the validator and journal the result.

Validation is retried for 30 seconds, to allow for a server that is still starting or a DNS record
that is still propagating. Attempts in progress are held only in memory, so after a broker restart
the client must trigger the challenge again.
"""

from collections.abc import Iterator

from broker.common.errors import BusyError, MalformedMessageError, NotFoundError, ThrottledError
from broker.common.units import Millis, compute_backoff_ms
from broker.server.engine.core.batch import Batch
from broker.server.engine.core.caller import Caller
from broker.server.engine.core.handler import handler
from broker.server.engine.core.logic.write_limits import RateQuota
from broker.server.engine.processes.leases import make_wrong_result_type_error
from broker.server.engine.processes.logic.lease import WorkLease
from broker.server.engine.processes.state import POLL_DELAY_MS_MAX, Candidate, LeasableWorkCallbacks
from broker.server.holders.acme.accounts import (
    ACTOR,
    authenticate_account,
    find_active_guest_for_account,
)
from broker.server.holders.acme.authorizations import (
    GRANTED,
    build_order_view,
    get_order_authorizations,
)
from broker.server.holders.acme.orders import get_account_order_or_raise
from broker.server.holders.acme.state import ACMEState, ValidationAttempt
from broker.server.ledger.rows import ACMEAccountRow, ACMEOrderRow
from broker.server.rules.policy.names import canonicalize_sans
from broker.wire.certificates.acme import (
    ACMEOrderView,
    ACMERequestSigner,
    DeactivateACMEAuthorization,
    StartACMEChallenge,
)
from broker.wire.certificates.challenges import ACMEAuthorizationState, get_challenge_types_for_name
from broker.wire.certificates.key_authorization import build_key_authorization
from broker.wire.certificates.key_authorization import derive_challenge_token as token
from broker.wire.events import WorkAvailable
from broker.wire.ids import Service
from broker.wire.journal.facts import NameValidated, NameValidationFailed
from broker.wire.processes.work import (
    ChallengeValidationResult,
    ValidateChallenge,
    WorkFailed,
    WorkResult,
)

RETRY_WINDOW_MS = 30_000
GRACE_MS = 10_000
"""Extra time for the last validation to finish. One validation takes up to five seconds."""
RETRY_DELAY_MS = 500
RETRY_DELAY_MS_MAX = 8_000
ATTEMPTS_MAX = 1_024
CHALLENGE_QUOTA = RateQuota(64, 6_000)
"""Challenges per account: a burst that covers the largest order, then ten per minute."""


@handler(by=Service.ACME)
def start_challenge_validation(
    acme: ACMEState, batch: Batch, caller: Caller, request: StartACMEChallenge
) -> ACMEOrderView:
    """Start validating a challenge. Do nothing if it is already in progress or finished."""
    account, order, name, proof = _find_authorization(
        acme, request.signer, request.order_id, request.at
    )
    guest = find_active_guest_for_account(acme, account)
    if proof.state != "pending" or order.expires_at <= caller.now:
        return build_order_view(acme, guest, order, caller.now)
    if request.challenge not in get_challenge_types_for_name(name):
        raise MalformedMessageError(f"{name} cannot be validated with {request.challenge}")
    if not acme.settings.listen.acme:
        detail = (
            f"the primary {acme.node.host} cannot validate challenges because ACME is disabled "
            "there; on that host: certmesh acme enable"
        )
        fact = NameValidationFailed(order.order_id, name, request.challenge, "connection", detail)
        batch.append(fact, ACTOR)
        return build_order_view(acme, guest, order, caller.now)
    if len(acme.attempts) >= ATTEMPTS_MAX:
        raise BusyError(
            "too many challenges are being validated", retry_after_ms=CHALLENGE_QUOTA.every_ms
        )
    if not acme.core.write_limiter.try_acquire(
        ("proof", account.account_id), caller.now_ms, CHALLENGE_QUOTA
    ):
        raise ThrottledError(
            "this account has started too many challenges", retry_after_ms=CHALLENGE_QUOTA.every_ms
        )
    challenge_token = token(order.order_id, request.at, request.challenge)
    item = ValidateChallenge(
        host=acme.node.host,
        challenge=request.challenge,
        name=name,
        token=challenge_token,
        expected=build_key_authorization(challenge_token, account.key),
        networks=acme.node.require_active_primary_role().policy.networks,
    )
    acme.attempts[order.order_id, name] = ValidationAttempt(item, caller.now_ms, caller.now_ms)
    batch.publish(WorkAvailable(Service.VALIDATOR), even_on_rollback=True)
    return build_order_view(acme, guest, order, caller.now)


@handler(by=Service.ACME)
def deactivate_authorization(
    acme: ACMEState, batch: Batch, caller: Caller, request: DeactivateACMEAuthorization
) -> ACMEOrderView:
    """Deactivate an order's ACME authorization at the client's request.

    A name that an operator granted to the client remains available for later orders.
    """
    account, order, name, proof = _find_authorization(
        acme, request.signer, request.order_id, request.at
    )
    if proof.state not in {"invalid", "deactivated"}:
        acme.attempts.pop((order.order_id, name), None)
        batch.append(NameValidationFailed(order.order_id, name), ACTOR)
    return build_order_view(acme, find_active_guest_for_account(acme, account), order, caller.now)


def fail_timed_out_challenges(acme: ACMEState, batch: Batch, now_ms: Millis) -> None:
    """Fail challenges that timed out because the validator is stuck or not running."""
    if not acme.attempts:
        return
    if not acme.node.is_active_primary:
        acme.attempts.clear()  # clients will retry with the new primary
        return
    for key, attempt in list(acme.attempts.items()):
        if now_ms - attempt.started_ms >= RETRY_WINDOW_MS + GRACE_MS:
            timed_out = ChallengeValidationResult(
                "connection",
                f"validation timed out; check that the validator is running on {acme.node.host}",
            )
            _fail_challenge(acme, batch, key, attempt.last_result or timed_out)


def _find_authorization(
    acme: ACMEState, signer: ACMERequestSigner, order_id: str, index: int
) -> tuple[ACMEAccountRow, ACMEOrderRow, str, ACMEAuthorizationState]:
    acme.node.require_active_primary_role()
    account = authenticate_account(acme, signer)
    order = get_account_order_or_raise(acme, account, order_id)
    names = canonicalize_sans(order.names)
    if index >= len(names):
        raise NotFoundError("this authorization does not exist in the order")
    proofs = get_order_authorizations(acme, find_active_guest_for_account(acme, account), order)
    return account, order, names[index], proofs[index] if proofs else GRANTED


def _iter_due_validations(acme: ACMEState, caller: Caller) -> Iterator[Candidate]:
    for key, attempt in acme.attempts.items():
        if attempt.next_ms <= caller.now_ms:
            yield key, attempt.item


def _get_next_validation_delay_ms(acme: ACMEState, caller: Caller) -> int:
    soonest = min((attempt.next_ms for attempt in acme.attempts.values()), default=None)
    if soonest is None:
        return POLL_DELAY_MS_MAX
    return max(RETRY_DELAY_MS, soonest - caller.now_ms)


def _record_challenge_result(
    acme: ACMEState, batch: Batch, caller: Caller, grant: WorkLease, result: WorkResult
) -> None:
    """Journal the validator's result, or schedule a retry with exponential backoff."""
    if not isinstance(grant.item, ValidateChallenge) or not isinstance(
        result, ChallengeValidationResult | WorkFailed
    ):
        raise make_wrong_result_type_error(result)
    key = next((key for key in acme.attempts if key == grant.key), None)
    if key is None:
        return  # the authorization was deactivated, or another node became primary
    attempt = acme.attempts[key]
    validation = (
        result
        if isinstance(result, ChallengeValidationResult)
        else ChallengeValidationResult("connection", result.detail)
    )
    if not validation.problem:
        order_id, name = key
        batch.append(NameValidated(order_id, name, grant.item.challenge, validation.address), ACTOR)
        batch.after_commit.append(lambda: _discard_validation_attempt(acme, key))
    elif validation.final or caller.now_ms - attempt.started_ms >= RETRY_WINDOW_MS:
        _fail_challenge(acme, batch, key, validation)
    else:
        attempt.last_result = validation
        attempt.failures = attempt.failures + 1
        delay_ms = compute_backoff_ms(attempt.failures, RETRY_DELAY_MS, RETRY_DELAY_MS_MAX)
        remaining_ms = attempt.started_ms + RETRY_WINDOW_MS - caller.now_ms
        attempt.next_ms = Millis(caller.now_ms + min(delay_ms, remaining_ms))


def _fail_challenge(
    acme: ACMEState, batch: Batch, key: tuple[str, str], validation: ChallengeValidationResult
) -> None:
    order_id, name = key
    kind = acme.attempts[key].item.challenge
    batch.append(
        NameValidationFailed(order_id, name, kind, validation.problem, validation.detail), ACTOR
    )
    batch.after_commit.append(lambda: _discard_validation_attempt(acme, key))


def _discard_validation_attempt(acme: ACMEState, key: tuple[str, str]) -> None:
    acme.attempts.pop(key, None)


WORK = LeasableWorkCallbacks(
    service=Service.VALIDATOR,
    kinds=(ValidateChallenge,),
    offers=_iter_due_validations,
    on_result=_record_challenge_result,
    next_poll_ms=_get_next_validation_delay_ms,
)
