"""`certmesh token` against a fake console."""

import json

from broker.errors import ConflictError, NotFoundError
from broker.runtime.exit_codes import Exit
from broker.units import UnixSeconds
from broker.wire.base import Ack
from broker.wire.tokens import TokenCreated, TokensView, TokenView
from tests.support.cli.cli_runner import Certmesh
from tests.support.cli.fake_console import FakeConsole
from tests.support.cli.sample_views import NOW

SECRET = "cmt_" + "S" * 43
EXPIRES_AT = UnixSeconds(NOW + 3600)
CREATED = TokenCreated(SECRET, "ab" * 32, "grafana", ("read", "audit"), EXPIRES_AT)


def make_token_view(name: str, state: str) -> TokenView:
    """Return a token listing entry."""
    return TokenView("ab" * 32, name, ("read",), EXPIRES_AT, NOW, "ann", state)


def test_token_create_prints_only_token_on_stdout(console: FakeConsole, certmesh: Certmesh) -> None:
    console.answer("POST", "/v1/tokens", CREATED)
    words = ("token", "create", "grafana", "--scope", "read", "--scope", "audit", "--ttl", "1h")
    result = certmesh(*words)
    assert (result.status, result.out) == (Exit.OK, SECRET + "\n")
    assert SECRET not in result.err
    expected = {"name": "grafana", "scopes": ["read", "audit"], "ttl_s": 3600}
    assert json.loads(console.asked[-1].body) == expected
    shown = certmesh(*words, "--json").body
    assert (shown["schema"], shown["token"]) == ("certmesh.token-create/1", SECRET)


def test_token_create_defaults_to_read_scope(console: FakeConsole, certmesh: Certmesh) -> None:
    console.answer("POST", "/v1/tokens", CREATED)
    certmesh("token", "create", "grafana")
    assert json.loads(console.asked[-1].body) == {"name": "grafana", "scopes": ["read"], "ttl_s": 0}
    assert certmesh("token", "create", "x", "--scope", "root").status == Exit.USAGE


def test_token_create_with_duplicate_name_exits_9(console: FakeConsole, certmesh: Certmesh) -> None:
    error = ConflictError("a token named grafana is in use", hint="revoke it first")
    console.set_error_reply("POST", "/v1/tokens", error)
    result = certmesh("token", "create", "grafana")
    assert (result.status, "revoke it first" in result.err) == (Exit.CONFLICT, True)


def test_token_list_includes_revoked_tokens(console: FakeConsole, certmesh: Certmesh) -> None:
    console.answer(
        "GET",
        "/v1/tokens",
        TokensView((make_token_view("ci", "active"), make_token_view("old", "revoked"))),
    )
    out = certmesh("token", "list").out
    assert "ci" in out
    assert "revoked" in out
    assert certmesh("token", "list", "--json").body["tokens"][1]["state"] == "revoked"


def test_token_revoke_requires_confirmation(console: FakeConsole, certmesh: Certmesh) -> None:
    console.answer("DELETE", "/v1/tokens/ci", Ack())
    result = certmesh("token", "revoke", "ci", "--no-input")
    assert (result.status, "--yes" in result.err) == (Exit.USAGE, True)
    assert not console.asked
    result = certmesh("token", "revoke", "ci", "--yes", "--json")
    assert (result.status, result.body["state"]) == (Exit.OK, "revoked")
    console.set_error_reply("DELETE", "/v1/tokens/no", NotFoundError("no token"), 404)
    assert certmesh("token", "revoke", "no", "--yes").status == Exit.FAILED
