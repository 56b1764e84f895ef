"""API tokens in the broker: creation, validation, revocation and merging after a partition."""

import hashlib
import secrets
from pathlib import Path

import pytest

from broker.common.clock import wall_clock_s
from broker.common.errors import (
    BadCredentialError,
    ConflictError,
    ForbiddenError,
    MalformedMessageError,
    NotFoundError,
    NotPrimaryError,
    ThrottledError,
)
from broker.server.ledger.rows import JournalRow
from broker.wire.base import Ack
from broker.wire.ids import Service
from broker.wire.people.tokens import (
    AuthenticateAPIToken,
    CreateToken,
    ListTokens,
    RevokeToken,
    Scope,
    TokensView,
    TokenView,
)
from tests.support.mesh.failover_helpers import MakeMesh, stop_primary_and_await_failover
from tests.support.mesh.in_process_broker import InProcessBroker
from tests.support.mesh.in_process_mesh import InProcessMesh, InProcessNode, install_fake_clock

BrokerOrNode = InProcessBroker | InProcessNode
SOURCE = "127.0.0.1"


def hash_token_secret(secret: str) -> str:
    """Return the SHA-256 of a token secret, which is all that the broker stores."""
    return hashlib.sha256(secret.encode()).hexdigest()


def create_token(
    broker: BrokerOrNode,
    name: str = "grafana",
    secret: str = "s1",
    ttl_s: int = 0,
    scopes: tuple[Scope, ...] = ("read",),
) -> TokenView:
    """Create an API token."""
    request = CreateToken(hash_token_secret(secret), name, scopes, ttl_s, "ann")
    return broker.ask(Service.CONSOLE, request, TokenView)


def authenticate_api_token(
    broker: BrokerOrNode, secret: str = "s1", source: str = SOURCE
) -> TokenView:
    """Validate a token secret presented from `source`."""
    return broker.ask(
        Service.CONSOLE, AuthenticateAPIToken(hash_token_secret(secret), source), TokenView
    )


def revoke_api_token(broker: BrokerOrNode, name_or_id: str = "grafana") -> None:
    """Revoke a token by name or ID."""
    broker.ask(Service.CONSOLE, RevokeToken(name_or_id, "ann"), Ack)


def list_token_states(broker: BrokerOrNode) -> list[tuple[str, str]]:
    """Return name and state of every token, newest first."""
    view = broker.ask(Service.CONSOLE, ListTokens(), TokensView)
    return [(line.name, line.state) for line in view.tokens]


def list_journal_rows_for_event(broker: InProcessBroker, event: str) -> list[JournalRow]:
    """Return the journal entries with this event name."""
    return [row for row in broker.ledger.list_audit_rows(0, 1000) if row.event == event]


def test_token_is_valid_until_revoked(home: Path) -> None:
    broker = InProcessBroker.create_with_new_mesh(home)
    made = create_token(broker, scopes=("read", "audit", "read"))
    assert (made.state, made.scopes, made.created_by) == ("active", ("read", "audit"), "ann")
    assert authenticate_api_token(broker) == made
    revoke_api_token(broker)
    with pytest.raises(BadCredentialError, match="was revoked"):
        authenticate_api_token(broker)
    assert list_token_states(broker) == [("grafana", "revoked")]


def test_tokens_and_revocations_survive_broker_crash(home: Path) -> None:
    broker = InProcessBroker.create_with_new_mesh(home)
    create_token(broker)
    create_token(broker, "ci", "s2")
    revoke_api_token(broker)
    broker.crash()
    assert authenticate_api_token(broker, "s2").name == "ci"
    with pytest.raises(BadCredentialError):
        authenticate_api_token(broker)


def test_journal_does_not_contain_token_secret(home: Path) -> None:
    broker = InProcessBroker.create_with_new_mesh(home)
    create_token(broker, secret="cmt_very-secret")
    for row in broker.ledger.list_audit_rows(0, 1000):
        assert b"very-secret" not in row.payload
    assert list_journal_rows_for_event(broker, "token.created")[0].actor == "ann"


def test_token_expires_exactly_at_its_ttl(home: Path) -> None:
    with install_fake_clock() as clock:
        broker = InProcessBroker.create_with_new_mesh(home)
        made = create_token(broker, ttl_s=60)
        assert made.expires_at - made.created_at == 60
        clock.jump_s = 59
        assert authenticate_api_token(broker).name == "grafana"
        clock.jump_s = 60
        with pytest.raises(BadCredentialError, match="has expired"):
            authenticate_api_token(broker)
        assert list_token_states(broker) == [("grafana", "expired")]
        create_token(broker, secret="s2")  # the name is free again


def test_duplicate_token_name_or_secret_is_rejected(home: Path) -> None:
    """The audit log identifies a token only by its name."""
    broker = InProcessBroker.create_with_new_mesh(home)
    create_token(broker)
    with pytest.raises(ConflictError, match="active token named grafana"):
        create_token(broker, secret="s2")
    with pytest.raises(ConflictError, match="this token already exists"):
        create_token(broker, "other", "s1")
    revoke_api_token(broker)
    assert create_token(broker, secret="s2").state == "active"


@pytest.mark.parametrize("name", ["", "Grafana", "a b", "-x", "x" * 65, "x\ny", "../x"])
def test_invalid_token_name_is_rejected(home: Path, name: str) -> None:
    """Names appear in logs and terminals, where they could forge lines."""
    broker = InProcessBroker.create_with_new_mesh(home)
    with pytest.raises(MalformedMessageError):
        create_token(broker, name)


def test_empty_token_hash_is_rejected(home: Path) -> None:
    broker = InProcessBroker.create_with_new_mesh(home)
    with pytest.raises(MalformedMessageError):
        broker.ask(Service.CONSOLE, CreateToken("", "x", ("read",), 0, "ann"), TokenView)


def test_token_ttl_defaults_to_30_days_and_is_capped_at_one_year(
    home: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    broker = InProcessBroker.create_with_new_mesh(home)
    # A new second begins between the start of the batch and the request.
    monkeypatch.setattr(
        "broker.server.engine.processes.caller_authorization.wall_clock_s",
        lambda: wall_clock_s() + 1,
    )
    made = create_token(broker)
    long = create_token(broker, "long", "s2", ttl_s=10**9)
    assert made.expires_at - made.created_at == 30 * 86_400
    assert long.expires_at - long.created_at == 366 * 86_400


def test_revoking_unknown_or_revoked_token_raises_not_found(home: Path) -> None:
    broker = InProcessBroker.create_with_new_mesh(home)
    made = create_token(broker)
    with pytest.raises(NotFoundError):
        revoke_api_token(broker, "grafan")
    revoke_api_token(broker, made.token_id)
    with pytest.raises(NotFoundError):
        revoke_api_token(broker)


def test_gateway_cannot_send_token_requests(home: Path) -> None:
    broker = InProcessBroker.create_with_new_mesh(home)
    for request in (
        CreateToken(hash_token_secret("x"), "x", ("admin",), 0, "mallory"),
        RevokeToken("grafana", "mallory"),
        ListTokens(),
        AuthenticateAPIToken(hash_token_secret("x"), SOURCE),
    ):
        with pytest.raises(ForbiddenError):
            broker.ask(Service.GATEWAY, request, Ack)


def test_token_guessing_is_throttled_without_blocking_valid_tokens_or_other_sources(
    home: Path,
) -> None:
    broker = InProcessBroker.create_with_new_mesh(home)
    create_token(broker)
    for number in range(20):
        with pytest.raises(BadCredentialError):
            authenticate_api_token(broker, f"guess {number}")
    with pytest.raises(ThrottledError) as refused:
        authenticate_api_token(broker, "guess")
    assert refused.value.retry_after_ms > 0
    assert authenticate_api_token(broker).name == "grafana"
    with pytest.raises(BadCredentialError):
        authenticate_api_token(broker, "guess", "127.0.0.2")


def test_audit_entries_for_failed_token_checks_are_rate_limited(home: Path) -> None:
    with install_fake_clock() as clock:
        broker = InProcessBroker.create_with_new_mesh(home)
        for number in range(10):
            with pytest.raises(BadCredentialError):
                authenticate_api_token(broker, f"guess {number}")
        assert len(list_journal_rows_for_event(broker, "auth.failed")) == 1
        clock.advance(10_000)
        with pytest.raises(BadCredentialError):
            authenticate_api_token(broker, "guess")
        assert len(list_journal_rows_for_event(broker, "auth.failed")) == 2


def test_create_token_with_same_request_id_is_idempotent_across_crash(home: Path) -> None:
    broker = InProcessBroker.create_with_new_mesh(home)
    request_id = secrets.token_bytes(16)
    request = CreateToken(hash_token_secret("s1"), "grafana", ("read",), 0, "ann")
    worker = broker.register_worker(Service.CONSOLE)
    first = broker.send(worker, request, TokenView, request_id)
    broker.crash()
    worker = broker.register_worker(Service.CONSOLE)
    assert broker.send(worker, request, TokenView, request_id) == first
    assert len(list_journal_rows_for_event(broker, "token.created")) == 1


def test_standby_can_check_tokens_but_member_cannot(mesh: InProcessMesh) -> None:
    create_token(mesh["atlas"])
    mesh.run(2_000, until=lambda: mesh.lag("birch") == 0)
    assert authenticate_api_token(mesh["birch"]).name == "grafana"
    with pytest.raises(NotPrimaryError):
        authenticate_api_token(mesh["cedar"])
    with pytest.raises(NotPrimaryError):
        create_token(mesh["birch"], "other", "s2")
    with pytest.raises(BadCredentialError):
        authenticate_api_token(mesh["birch"], "guess")


def test_tokens_survive_failover(mesh: InProcessMesh) -> None:
    create_token(mesh["atlas"])
    mesh.run(1_000)
    stop_primary_and_await_failover(mesh)
    assert authenticate_api_token(mesh["birch"]).name == "grafana"
    revoke_api_token(mesh["birch"])
    with pytest.raises(BadCredentialError):
        authenticate_api_token(mesh["birch"])


@pytest.mark.long
def test_split_brain_merge_keeps_tokens_created_or_revoked_on_either_side(
    make_mesh: MakeMesh,
) -> None:
    mesh = make_mesh("birch", "cedar")
    mesh.nominate_standby("birch")
    create_token(mesh["atlas"], "old", "s0")
    mesh.run(1_000, until=lambda: mesh.lag("birch") == 0)
    mesh.partition("atlas", "birch")
    mesh.partition("atlas", "cedar")
    mesh.run(12_000, until=lambda: mesh.is_active_primary(mesh["birch"]))
    revoke_api_token(mesh["atlas"], "old")
    create_token(mesh["atlas"], "both", "s1")
    create_token(mesh["birch"], "both", "s2")
    assert authenticate_api_token(mesh["birch"], "s0").state == "active"
    mesh.cuts.clear()
    mesh.run(8_000, until=lambda: mesh["atlas"].role == "standby" and mesh.lag("atlas") == 0)
    mesh.run(1_000)
    for host in ("atlas", "birch"):
        with pytest.raises(BadCredentialError, match="was revoked"):
            authenticate_api_token(mesh[host], "s0")
        assert (
            authenticate_api_token(mesh[host], "s1").name
            == authenticate_api_token(mesh[host], "s2").name
            == "both"
        )
        assert mesh[host].broker.ledger.find_corrupt_derived_tables() == ()
    revoke_api_token(mesh["birch"], "both")
    assert {state for _, state in list_token_states(mesh["birch"])} == {"revoked"}


@pytest.mark.long
@pytest.mark.parametrize("revoked_before", [False, True])
def test_revoking_a_name_covers_a_token_that_the_failed_primary_did_not_replicate(
    mesh: InProcessMesh, revoked_before
) -> None:
    atlas, birch = mesh["atlas"], mesh["birch"]
    create_token(atlas, secret="first")
    if revoked_before:
        revoke_api_token(atlas)
    mesh.run(2_000, until=lambda: mesh.lag("birch") == 0)
    mesh.partition("atlas", "birch")
    if not revoked_before:
        revoke_api_token(atlas)
    create_token(atlas, secret="unreplicated")
    create_token(atlas, "other", "other")
    stop_primary_and_await_failover(mesh)
    revoke_api_token(birch)
    with pytest.raises(NotFoundError) as repeated:
        revoke_api_token(birch)
    assert repeated.value.already
    create_token(birch, secret="replacement")
    atlas.down = False
    mesh.cuts.clear()
    mesh.run(15_000)
    for node in (atlas, birch):
        with pytest.raises(BadCredentialError, match="was revoked"):
            authenticate_api_token(node, "unreplicated")
        for secret in ("other", "replacement"):
            assert authenticate_api_token(node, secret).state == "active"


@pytest.mark.long
def test_unknown_name_points_to_the_former_primary_while_a_gap_is_open(make_mesh) -> None:
    mesh = make_mesh("birch")
    mesh.nominate_standby("birch")
    mesh.run(3_000)
    stop_primary_and_await_failover(mesh)
    with pytest.raises(NotFoundError) as unknown:
        revoke_api_token(mesh["birch"], "other")
    assert "atlas" in unknown.value.hint
    mesh["atlas"].down = False
    mesh.run(15_000)
    with pytest.raises(NotFoundError) as unknown:
        revoke_api_token(mesh["birch"], "typo")
    assert "atlas" not in unknown.value.hint
