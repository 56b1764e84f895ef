"""API token handlers: create, list, revoke and verify.

The broker sees only token hashes. Tokens are journaled, so any CA key holder can verify one and a
plain member cannot. Both creation and revocation can be reconciled safely after a split brain, so a
primary in caretaker mode may do either.
"""

import re

from msgspec.structs import replace

from broker.common import errors
from broker.common.display.formatting import short_id
from broker.common.sentences import Command
from broker.common.units import UnixSeconds
from broker.server.authority.names import owners
from broker.server.authority.revocation.record import RECOVERY_ACTOR, record_revocation
from broker.server.engine.core import dry_run
from broker.server.engine.core.batch import Batch
from broker.server.engine.core.caller import Caller
from broker.server.engine.core.handler import handler
from broker.server.engine.core.logic.lockout import get_source_lockout_key
from broker.server.engine.peers import former_primaries, gaps
from broker.server.holders.enrollment.state import EnrollmentState
from broker.server.ledger.rows import TokenRow
from broker.wire.base import Ack
from broker.wire.ids import Service
from broker.wire.journal.facts import APITokenCreated, PeerCertificateRejected, TokenRevoked
from broker.wire.people import tokens as wire
from broker.wire.people.access import AccessKind

DEFAULT_TTL_S = 30 * 86_400
TTL_S_MAX = 366 * 86_400
"""Maximum token lifetime, so that tokens of abandoned programs eventually expire."""
ACTIVE_MAX = 256
LISTED_MAX = 512
AUDIT_INTERVAL_PER_SOURCE_MS = 10_000
AUDIT_INTERVAL_MS = 1_000
_NAME = re.compile(r"[a-z0-9][a-z0-9._-]{0,63}")
_HASH = re.compile(r"[0-9a-f]{64}")


@handler(by=Service.CONSOLE, remembered=True, decision=True)
def create_token(
    enrollment: EnrollmentState, batch: Batch, caller: Caller, request: wire.CreateToken
) -> wire.TokenView:
    """Register a token. Its name must be unique among active tokens."""
    enrollment.node.require_active_primary_role()
    if not _NAME.fullmatch(request.name) or not _HASH.fullmatch(request.token_hash):
        raise errors.MalformedMessageError(
            "a token name must be at most 64 lowercase letters, digits, dots, underscores or "
            "hyphens",
            hint=Command("certmesh token create grafana --scope read"),
        )
    owners.check(enrollment.node, AccessKind.TOKEN, request.name, request.person, caller.now)
    active = enrollment.ledger.list_active_api_tokens(caller.now)
    scopes = tuple(dict.fromkeys(request.scopes))
    existing = next((row for row in active if row.name == request.name), None)
    if existing is not None:
        raise errors.ConflictError(
            f"an active token named {request.name} already exists",
            hint=t"{Command(f'certmesh token revoke {request.name}')}, or choose another name",
            already=set(existing.scopes) == set(scopes),
        )
    if len(active) >= ACTIVE_MAX:
        raise errors.ConflictError(
            f"the limit of {ACTIVE_MAX} active tokens has been reached",
            hint=t"revoke unused tokens; see {Command('certmesh token list')}",
        )
    if enrollment.ledger.token(request.token_hash) is not None:
        raise errors.ConflictError("this token already exists", hint="generate a new token")
    ttl_s = min(request.ttl_s or DEFAULT_TTL_S, TTL_S_MAX)
    expires_at = UnixSeconds(batch.now + ttl_s)
    fact = APITokenCreated(request.token_hash, request.name, scopes, expires_at)
    batch.append(fact, request.operator)
    owners.assign(
        enrollment.ledger, batch, AccessKind.TOKEN, request.name, request.person, request.operator
    )
    row = enrollment.ledger.token(request.token_hash)
    assert row is not None
    return _build_token_view(row, caller.now)


@handler(by=Service.CONSOLE, reads=True)
def list_tokens(
    enrollment: EnrollmentState, _batch: Batch, caller: Caller, _request: wire.ListTokens
) -> wire.TokensView:
    """Return the newest tokens, including expired and revoked ones."""
    enrollment.node.require_key_holder_role()
    rows = enrollment.ledger.tokens(LISTED_MAX)
    return wire.TokensView(tuple(_build_token_view(row, caller.now) for row in rows))


@handler(by=Service.CONSOLE, remembered=True, decision=True)
def revoke_token(
    enrollment: EnrollmentState, batch: Batch, caller: Caller, request: wire.RevokeToken
) -> Ack:
    """Revoke every active token with this name or ID.

    After a split brain, each side may have created a token with the same name.
    """
    enrollment.node.require_active_primary_role()
    active = enrollment.ledger.list_active_api_tokens(caller.now)
    matches = [row for row in active if is_called(row, request.name)]
    if not matches:
        node = enrollment.node
        ledger = enrollment.ledger
        matches = [row for row in ledger.tokens(LISTED_MAX) if is_called(row, request.name)][:1]
        if not matches or not former_primaries.must_repeat(
            node, ledger.iter_token_records(matches[0].name, RECOVERY_ACTOR)
        ):
            raise errors.NotFoundError(
                "no active token has this name or ID",
                hint=gaps.extend_hint(node.ledger, Command("certmesh token list")),
                already=bool(matches),
            )
    with dry_run.stop_at_first_write(batch, is_dry_run=request.dry_run) as writer:
        for row in matches:
            fact = TokenRevoked(row.token_id, row.name)
            record_revocation(enrollment.ledger, writer, fact, request.operator)
    return Ack()


@handler(by=Service.CONSOLE)
def authenticate_api_token(
    enrollment: EnrollmentState, batch: Batch, caller: Caller, request: wire.AuthenticateAPIToken
) -> wire.TokenView:
    """Verify a token and return its scopes.

    Only failed attempts are throttled, so one program's bad token never locks out another program
    on the same machine.

    Raises:
        BadCredentialError: The token is unknown, revoked or expired.
        ThrottledError: The token is invalid and this address has failed too often.
        NotPrimaryError: This node has no journal. The hint names a node that does.
    """
    enrollment.node.require_key_holder_role()
    # The key is a hash of 256 random bits, so the timing of the index lookup leaks nothing.
    row = enrollment.ledger.token(request.token_hash)
    if row is not None and enrollment.node.does_bundle_revoke(row.token_id):
        row = replace(row, revoked=True)
    if row is not None and not row.revoked and row.expires_at > caller.now:
        return _build_token_view(row, caller.now)
    error = errors.BadCredentialError(
        f"this token {_explain_why_token_is_invalid(row)}",
        hint=t"create one: {Command('certmesh token create NAME')}",
    )
    _audit_rejected_token(enrollment, batch, caller, request.source)
    try:
        enrollment.bad_tokens.raise_if_local_auth_locked_out(request.source, caller.now_ms)
    except errors.ThrottledError as throttled:
        raise throttled from error
    enrollment.bad_tokens.record_local_auth_failure(request.source, caller.now_ms)
    raise error


def is_called(row: TokenRow, name: str) -> bool:
    return name in (row.name, row.token_id, short_id(row.token_id))


def _explain_why_token_is_invalid(row: TokenRow | None) -> str:
    if row is None:
        return "is unknown"
    return "was revoked" if row.revoked else "has expired"


def _audit_rejected_token(
    enrollment: EnrollmentState, batch: Batch, caller: Caller, source: str
) -> None:
    """Journal a rejected token, at most every ten seconds per source and once a second overall."""
    if not enrollment.node.is_active_primary:
        return
    key = ("token", get_source_lockout_key(source))
    if not enrollment.core.error_throttle.allow(key, caller.now_ms, AUDIT_INTERVAL_PER_SOURCE_MS):
        return
    if enrollment.core.error_throttle.allow("tokens", caller.now_ms, AUDIT_INTERVAL_MS):
        batch.append(PeerCertificateRejected(source[:64], "", "bad_credential"), "console")


def _build_token_view(row: TokenRow, now: UnixSeconds) -> wire.TokenView:
    state = "revoked" if row.revoked else "expired" if row.expires_at <= now else "active"
    return wire.TokenView(
        token_id=row.token_id,
        name=row.name,
        scopes=row.scopes,
        expires_at=row.expires_at,
        created_at=row.created_at,
        created_by=row.created_by,
        state=state,
    )
