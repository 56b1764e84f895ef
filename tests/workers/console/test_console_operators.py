"""Tests for the operator name that is recorded for personal and shared Unix accounts."""

import os
import pwd
from collections.abc import Iterator
from dataclasses import dataclass

import pytest

from broker.cli.api.client import APIClient
from broker.common.errors import MalformedMessageError, UnavailableError
from broker.common.runtime.paths import Paths
from broker.common.settings.sections import Settings
from broker.common.units import UnixSeconds
from broker.wire.authority.ca import CAInfoView, LockAuthority
from broker.wire.ids import Service
from broker.wire.people import operator_names
from broker.wire.people.operator_names import (
    NAME_LENGTH_MAX,
    OPERATOR_HEADER,
    format_operator,
    validate_operator_name,
)
from tests.support.stub_broker import StubBroker
from tests.support.workers.server_harness import EventLoopThread, open_unix_socket_http_client
from workers.console.service import ConsoleService
from workers.shared.httpserver.limits import HTTPServerLimits
from workers.shared.httpserver.routes import Caller, apply_client_supplied_operator_name
from workers.shared.os_accounts import lookup_account

NEVER = UnixSeconds(0)
LOCKED = CAInfoView("locked", "lab", "lab.internal", "bb", 1, "", "", NEVER, NEVER, (), (), ())
SHARED = lookup_account(os.geteuid()).shared


@dataclass
class ConsoleHarness:
    """The paths and the stub broker of a running console."""

    paths: Paths
    broker: StubBroker

    def send_and_get_operator_names(self, *names: str) -> list[str]:
        """Send one request per name and return the operator names that the broker received."""
        unavailable = UnavailableError("the console is not running")
        for name in names:
            APIClient(self.paths.api_socket, 5000, unavailable, name).post(
                "/v1/ca/lock", CAInfoView
            )
        return [request.operator for request in self.broker.received_requests(LockAuthority)]


@pytest.fixture
def console_harness(paths: Paths, settings: Settings) -> Iterator[ConsoleHarness]:
    with StubBroker(paths) as broker, EventLoopThread(paths, Service.CONSOLE) as house:
        broker.answers[LockAuthority] = lambda _request: LOCKED
        house.open_or_reload_listeners(
            house.create_listeners(
                lambda asker: ConsoleService(settings, paths, asker, HTTPServerLimits())
            )
        )
        yield ConsoleHarness(paths, broker)


@pytest.mark.skipif(not SHARED, reason="requires a shared account such as root")
def test_shared_account_records_both_operator_name_and_account(
    console_harness: ConsoleHarness,
) -> None:
    account = lookup_account(os.geteuid()).name

    found = console_harness.send_and_get_operator_names("alice", "", "José Müller")

    assert found == [
        f"alice (as {account})",
        f"unnamed (as {account})",
        f"José Müller (as {account})",
    ]


@pytest.mark.skipif(not SHARED, reason="requires a shared account such as root")
@pytest.mark.parametrize("name", ["alice (as bob)", "unnamed", "a" * (NAME_LENGTH_MAX + 1)])
def test_invalid_operator_header_returns_400_without_calling_the_broker(
    console_harness: ConsoleHarness, name: str
) -> None:
    with open_unix_socket_http_client(console_harness.paths.api_socket) as client:
        response = client.ask("POST", "/v1/ca/lock", {}, {OPERATOR_HEADER: name})
    assert (response.status, response.json["code"]) == (400, "malformed")
    assert not console_harness.broker.received_requests(LockAuthority)


def test_operator_header_is_ignored_for_a_personal_account() -> None:
    anna = Caller(source="uid:1000", operator="anna")
    assert apply_client_supplied_operator_name(anna, "mallory") == anna
    root = Caller(source="uid:0", account="root")
    assert apply_client_supplied_operator_name(root, "anna").operator == "anna (as root)"
    assert apply_client_supplied_operator_name(root, "").operator == "unnamed (as root)"


def test_uid_without_passwd_entry_counts_as_shared_account() -> None:
    """Containers often run under a uid that has no entry in /etc/passwd."""
    unknown = max(entry.pw_uid for entry in pwd.getpwall() if entry.pw_uid < 60_000) + 4711
    assert lookup_account(unknown).shared
    assert lookup_account(unknown).name == f"uid:{unknown}"


@pytest.mark.parametrize("name", ["alice", "DOMAIN\\alice", "_apt", "anna@example.org", "José"])
def test_check_operator_name_accepts_common_login_names(name: str) -> None:
    assert validate_operator_name(name) == name
    assert operator_names.is_identified_person(format_operator("root", name))


@pytest.mark.parametrize(
    "name", ["", " alice", "ali\nce", "ali\x1bce", "alice)", "(alice", "unnamed", "a\u202eb"]
)
def test_check_operator_name_rejects_names_that_could_forge_audit_entries(name: str) -> None:
    with pytest.raises(MalformedMessageError):
        validate_operator_name(name)


@pytest.mark.parametrize("operator", ["", "  ", "unnamed (as root)", "unnamed (as certmesh)"])
def test_blank_or_unnamed_operator_does_not_count_as_a_named_operator(operator: str) -> None:
    assert not operator_names.is_identified_person(operator)


def test_api_tokens_and_users_count_as_named_operators() -> None:
    assert operator_names.is_identified_person("token:ci")
    assert operator_names.is_identified_person("anna")
    assert operator_names.is_identified_person("anna (by webhook)")
