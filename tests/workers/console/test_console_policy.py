"""Tests for the console's policy and TOTP rotation routes."""

from collections.abc import Iterator

import pytest

from broker.common.errors import PolicyRefusedError
from broker.common.runtime.paths import Paths
from broker.common.settings.sections import Settings
from broker.wire.authority.policy import GetPolicy, Policy, PolicyPatch, PolicyView, SetPolicy
from broker.wire.hosts.enrollment import (
    EnrollmentView,
    FinishTOTPRotation,
    StartTOTPRotation,
    TOTPRotationView,
)
from broker.wire.ids import Service
from tests.support.stub_broker import StubBroker
from tests.support.workers.server_harness import EventLoopThread, open_unix_socket_http_client
from tests.workers.console.console_harness import ConsoleHarness, expected_operator_name

PATH = "/v1/ca/policy"
VIEW = PolicyView(
    policy=Policy(names=("*.local",)), permitted_names=("*.local",), permitted_networks=(), term=1
)


@pytest.fixture
def console_harness(paths: Paths, settings: Settings) -> Iterator[ConsoleHarness]:
    with StubBroker(paths) as broker, EventLoopThread(paths, Service.CONSOLE) as house:
        yield ConsoleHarness(paths, settings, house, broker)


def test_policy_patch_is_forwarded_to_the_broker_unchanged(console_harness: ConsoleHarness) -> None:
    console_harness.broker.answers[GetPolicy] = lambda _request: VIEW
    console_harness.broker.answers[SetPolicy] = lambda _request: VIEW
    with open_unix_socket_http_client(console_harness.paths.api_socket) as client:
        assert client.ask("GET", PATH).json["policy"]["names"] == ["*.local"]
        body = {"patch": {"wildcards": True, "names": ["*.local"]}, "dry_run": True}
        assert client.ask("PUT", PATH, body).status == 200
    patch = PolicyPatch(wildcards=True, names=("*.local",))
    assert console_harness.broker.received_requests(SetPolicy) == [
        SetPolicy(patch, expected_operator_name(), dry_run=True)
    ]


@pytest.mark.parametrize(
    "patch",
    [
        {"leaf_lifetime_s": 0},
        {"leaf_lifetime_s": 367 * 86_400},
        {"leaf_lifetime_s": "30d"},
        {"renew_at": 1.0},
        {"renew_at": 0},
        {"outage_budget_s": -1},
        {"wildcards": "yes"},
        {"profile": "mine"},
        {"names": ["*.local"] * 65},
        {"names": "*.local"},
    ],
)
def test_invalid_policy_patch_returns_400_without_calling_the_broker(
    console_harness: ConsoleHarness, patch: dict[str, object]
) -> None:
    with open_unix_socket_http_client(console_harness.paths.api_socket) as client:
        assert client.ask("PUT", PATH, {"patch": patch}).status == 400
        assert client.ask("PUT", PATH).status == 400
    assert console_harness.broker.received_requests(SetPolicy) == []


def test_rejected_policy_returns_error_code_and_hint(console_harness: ConsoleHarness) -> None:

    def raise_policy_refused(_request: SetPolicy) -> PolicyView:
        raise PolicyRefusedError("beyond", hint="certmesh ca rollover start")

    console_harness.broker.answers[SetPolicy] = raise_policy_refused
    with open_unix_socket_http_client(console_harness.paths.api_socket) as client:
        response = client.ask("PUT", PATH, {"patch": {}})
    assert response.status == 400
    assert (response.json["code"], response.json["hint"]) == (
        "policy_refused",
        "certmesh ca rollover start",
    )


def test_totp_rotate_and_confirm_are_forwarded_to_the_broker(
    console_harness: ConsoleHarness,
) -> None:
    shown = TOTPRotationView("otpauth://totp/x", "ABCD", 600)
    console_harness.broker.answers[StartTOTPRotation] = lambda _request: shown
    console_harness.broker.answers[FinishTOTPRotation] = lambda _request: EnrollmentView(
        True, False
    )
    with open_unix_socket_http_client(console_harness.paths.api_socket) as client:
        response = client.ask("POST", "/v1/enrollment/totp/rotate")
        assert response.json["totp_key"] == "ABCD"
        confirm = "/v1/enrollment/totp/confirm"
        assert client.ask("POST", confirm, {"code": "123456"}).json["open"] is True
        assert client.ask("POST", confirm, {"code": "1"}).status == 400
        assert client.ask("POST", confirm).status == 400
    assert console_harness.broker.received_requests(StartTOTPRotation) == [
        StartTOTPRotation(expected_operator_name())
    ]
    assert console_harness.broker.received_requests(FinishTOTPRotation) == [
        FinishTOTPRotation("123456", expected_operator_name())
    ]
