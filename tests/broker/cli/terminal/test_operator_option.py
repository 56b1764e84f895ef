"""`--operator`: names the operator when the Unix account does not identify one."""

import os
from types import SimpleNamespace

import pytest

from broker.cli.context import CLIContext
from broker.wire.hosts.approval import ApprovalListView
from tests.support.cli.cli_runner import Certmesh
from tests.support.cli.fake_console import FakeConsole
from workers.console import service

LIST = ("approval", "list")


@pytest.fixture
def console_without_approvals(console: FakeConsole) -> FakeConsole:
    """A fake console with no pending approvals."""
    console.answer("GET", "/v1/approvals?state=pending", ApprovalListView(()))
    return console


def get_last_request_operator(console: FakeConsole) -> str:
    """Return the operator name sent with the last request."""
    return console.asked[-1].operator


def test_operator_name_comes_from_the_option_then_environment_then_sudo_user(
    certmesh: Certmesh, console_without_approvals: FakeConsole, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert certmesh(*LIST).status == 0
    assert get_last_request_operator(console_without_approvals) == ""
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    # A pretended root cannot switch to the owner of the home.
    monkeypatch.setattr("broker.cli.node.privileges.get_directory_owner", lambda _home: None)
    monkeypatch.setenv("SUDO_USER", "carol")
    certmesh(*LIST)
    assert get_last_request_operator(console_without_approvals) == "carol"
    monkeypatch.setenv("CERTMESH_OPERATOR", "bob")
    certmesh(*LIST)
    assert get_last_request_operator(console_without_approvals) == "bob"
    certmesh(*LIST, "--operator", "José Müller")
    assert get_last_request_operator(console_without_approvals) == "José Müller"
    certmesh("--operator", "alice", *LIST)
    assert get_last_request_operator(console_without_approvals) == "alice"


@pytest.mark.parametrize(("uid", "caller"), [(0, "root"), (1000, "carol")])
def test_sudo_user_is_ignored_when_it_is_root_or_process_is_not_root(
    monkeypatch: pytest.MonkeyPatch, uid: int, caller: str
) -> None:
    monkeypatch.setattr(os, "geteuid", lambda: uid)
    monkeypatch.setenv("SUDO_USER", caller)
    assert CLIContext().operator == ""


def test_invalid_operator_name_is_rejected_before_any_request(
    certmesh: Certmesh, console_without_approvals: FakeConsole
) -> None:
    done = certmesh(*LIST, "--operator", "alice (as root)", "--json")
    assert done.status != 0
    assert "invalid operator name" in done.out + done.err
    assert console_without_approvals.asked == []


@pytest.mark.usefixtures("real_broker")
def test_missing_operator_error_shows_hint_and_exits_7(
    certmesh: Certmesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        service, "lookup_account", lambda _uid: SimpleNamespace(name="root", shared=True)
    )
    assert certmesh("ca", "policy", "set", "operator_required=yes", "--operator", "ann").status == 0
    done = certmesh("invite", "create", "nas")
    assert done.status == 7
    assert "--operator NAME" in done.err
    assert certmesh("invite", "create", "nas", "--operator", "ann").status == 0
