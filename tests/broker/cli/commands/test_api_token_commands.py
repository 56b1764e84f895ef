"""`certmesh token`."""

import pytest

from broker.common.runtime.exit_codes import Exit
from broker.wire.ids import Service
from broker.wire.people.tokens import AuthenticateAPIToken, TokenView
from tests.support.cli.cli_runner import Certmesh, get_suggested_command
from tests.support.mesh.in_process_broker import InProcessBroker
from workers.console.dashboard_auth import hash_token


def list_tokens(certmesh: Certmesh) -> dict[str, dict[str, object]]:
    return {token["name"]: token for token in certmesh("token", "list", "--json").body["tokens"]}


def test_token_create_prints_only_token_on_stdout(
    real_broker: InProcessBroker, certmesh: Certmesh
) -> None:
    words = ("--scope", "read", "--scope", "audit", "--ttl", "1h")
    result = certmesh("token", "create", "grafana", *words)
    [secret] = result.out.splitlines()
    assert (result.status, secret in result.err) == (Exit.OK, False)
    token = real_broker.ask(
        Service.CONSOLE, AuthenticateAPIToken(hash_token(secret), "test"), TokenView
    )
    assert (token.name, set(token.scopes)) == ("grafana", {"read", "audit"})
    assert token.expires_at - token.created_at == 3600
    shown = certmesh("token", "create", "ci", *words, "--json").body
    assert (shown["schema"], shown["token"][:4]) == ("certmesh.token-create/1", "cmt_")


@pytest.mark.usefixtures("real_broker")
def test_token_create_defaults_to_read_scope(certmesh: Certmesh) -> None:
    certmesh("token", "create", "grafana")
    assert list_tokens(certmesh)["grafana"]["scopes"] == ["read"]
    assert certmesh("token", "create", "x", "--scope", "root").status == Exit.USAGE


@pytest.mark.usefixtures("real_broker")
def test_token_create_with_duplicate_name_exits_9(certmesh: Certmesh) -> None:
    certmesh("token", "create", "grafana")
    words = ("token", "create", "grafana", "--scope", "admin", "--json")
    result = certmesh(*words)
    assert result.status == Exit.CONFLICT
    assert certmesh("--yes", *get_suggested_command(result)).status == Exit.OK
    assert certmesh(*words).status == Exit.OK


@pytest.mark.usefixtures("real_broker")
def test_token_list_includes_revoked_tokens(certmesh: Certmesh) -> None:
    for name in ("ci", "old"):
        certmesh("token", "create", name)
    certmesh("token", "revoke", "old", "--yes")
    assert {"ci", "revoked"} <= set(certmesh("token", "list").out.split())
    assert list_tokens(certmesh)["old"]["state"] == "revoked"


@pytest.mark.usefixtures("real_broker")
def test_token_revoke_requires_confirmation(certmesh: Certmesh) -> None:
    certmesh("token", "create", "ci")
    result = certmesh("token", "revoke", "ci", "--no-input")
    assert (result.status, "--yes" in result.err) == (Exit.USAGE, True)
    assert list_tokens(certmesh)["ci"]["state"] == "active"
    result = certmesh("token", "revoke", "ci", "--yes", "--json")
    assert (result.status, result.body["state"]) == (Exit.OK, "revoked")
    assert certmesh("token", "revoke", "no", "--yes").status == Exit.FAILED
