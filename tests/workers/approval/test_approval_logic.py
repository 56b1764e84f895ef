"""Prompt text, answer parsing and decider selection in the approval worker."""

import msgspec
import pytest

from broker.common.errors import SettingsError
from broker.common.runtime.paths import Paths
from broker.common.settings.sections import ApprovalSettings
from broker.wire.people import operator_names
from broker.wire.processes.work import RequestApproval
from workers.approval import prompt_rules
from workers.approval.decider import DenyAllDecider, LeavePendingDecider
from workers.approval.decider_factory import (
    extract_decider_option,
    make_approval_decider,
    resolve_operator_name,
)
from workers.approval.prompt import PromptDecider
from workers.approval.prompt_rules import (
    describe_join_request,
    format_approval_prompt,
    parse_yes_no,
    sanitize_text,
)
from workers.shared.os_accounts import get_current_os_account, is_system_or_nologin_account

ITEM = RequestApproval(
    approval_id="0a" * 16,
    host="node-c",
    sans=("node-c.home.internal", "127.0.0.4"),
    source="127.0.0.4",
    method="totp",
    key_fingerprint="cd" * 32,
    words=("acorn", "bishop", "cactus", "dollar"),
)


def test_prompt_shows_host_sans_source_fingerprint_and_verification_words() -> None:
    assert "(ACME)" in describe_join_request(msgspec.structs.replace(ITEM, method="acme"))
    text = describe_join_request(ITEM)

    for shown in (ITEM.host, *ITEM.sans, ITEM.source, ITEM.key_fingerprint, *ITEM.words):
        assert shown in text


def test_approval_prompt_shows_the_note_that_policy_attached_to_the_request() -> None:
    assert "replaces an active member" in describe_join_request(
        msgspec.structs.replace(ITEM, note="replaces an active member")
    )


def test_untrusted_hostname_cannot_inject_terminal_escapes_or_newlines() -> None:
    evil = "node\x1b[2J\r\nwords      all  fine\u202e"

    shown = sanitize_text(evil)

    assert shown.isprintable()
    assert "\x1b" not in format_approval_prompt(evil, 5)
    assert "\n" not in shown


def test_sanitize_text_truncates_long_text() -> None:
    assert len(sanitize_text("n" * 2000)) == 200


@pytest.mark.parametrize(
    ("line", "meaning"),
    [("y", True), (" YES ", True), ("n", False), ("No", False), ("", None), ("yess", None)],
)
def test_parse_yes_no_accepts_only_clear_answers(line: str, meaning: object) -> None:
    assert parse_yes_no(line) is meaning


def test_describe_queue_reports_pending_count() -> None:
    assert prompt_rules.describe_pending_count(2) == "2 waiting for approval"
    assert prompt_rules.describe_pending_count(0) == "no pending requests"


def test_decider_option_is_extracted_from_arguments() -> None:
    argv = ["home/certmesh.toml", "--decider", "prompt", "--once"]

    assert extract_decider_option(argv) == ("prompt", ["home/certmesh.toml", "--once"])
    assert extract_decider_option(["x"]) == ("", ["x"])


@pytest.mark.parametrize("argv", [["--decider"], ["--decider", "allow"]])
def test_missing_or_unknown_decider_option_is_rejected(argv: list[str]) -> None:
    with pytest.raises(ValueError, match="deny, queue, prompt"):
        extract_decider_option(argv)


def test_make_decider_selects_by_name_and_defaults_to_deny(paths: Paths) -> None:
    assert isinstance(make_approval_decider("prompt", ApprovalSettings(), paths), PromptDecider)
    assert isinstance(
        make_approval_decider("queue", ApprovalSettings(), paths), LeavePendingDecider
    )
    assert isinstance(make_approval_decider("anything", ApprovalSettings(), paths), DenyAllDecider)


def test_operator_name_ignores_logname_and_user_variables(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    before = get_current_os_account()
    monkeypatch.setenv("LOGNAME", "somebody-else")
    monkeypatch.setenv("USER", "somebody-else")

    assert get_current_os_account() == before
    assert "somebody-else" not in resolve_operator_name("")


@pytest.mark.skipif(
    not get_current_os_account().shared, reason="requires a shared account, such as root"
)
def test_operator_name_comes_from_settings_when_the_unix_account_is_shared() -> None:
    account = get_current_os_account().name

    assert resolve_operator_name("anna") == f"anna (as {account})"
    assert not operator_names.is_identified_person(resolve_operator_name(""))
    with pytest.raises(SettingsError, match=r"approval\.operator"):
        resolve_operator_name("anna (as root)")


@pytest.mark.parametrize(
    ("uid", "shell", "shared"),
    [
        (0, "/bin/bash", True),
        (33, "/bin/sh", True),
        (1001, "/usr/sbin/nologin", True),
        (1002, "/bin/false", True),
        (1000, "/bin/zsh", False),
    ],
)
def test_root_and_service_accounts_count_as_shared_unix_accounts(
    uid: int, shell: str, *, shared: bool
) -> None:
    assert is_system_or_nologin_account(uid, shell) is shared


@pytest.mark.parametrize(("name", "warns"), [("*.home.arpa", True), ("*.lab.home.arpa", False)])
def test_prompt_offers_a_wildcard_that_browsers_accept(name: str, *, warns: bool) -> None:
    text = describe_join_request(msgspec.structs.replace(ITEM, sans=(name,)))
    assert ("*.apps.home.arpa" in text) == warns
