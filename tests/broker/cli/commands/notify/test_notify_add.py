"""`certmesh notify add` keeps options with their target, and tests it."""

from pathlib import Path

import pytest
from msgspec.structs import replace

from broker.cli.commands.bugreport.sections import render_redacted_settings
from broker.cli.node import settings_change
from broker.cli.node.reload import ReloadResult
from broker.common.errors import SettingsError
from broker.common.runtime.exit_codes import Exit
from broker.common.runtime.paths import Paths
from broker.common.settings.loading import load_settings
from broker.wire.ids import Service
from tests.broker.cli.commands.sample_notifications import (
    LIST,
    make_notification_entry,
    make_notification_listing,
)
from tests.support.cli.cli_runner import Certmesh, run_cli_on_pseudo_terminal
from tests.support.cli.fake_console import FakeConsole
from tests.support.cli.real_console import running_console
from tests.support.mesh import notification_helpers
from tests.support.workers.small_ca import SmallCA

SLACK = ("notify", "add", "slack", "https://hooks.example.org/services/T0K3N")
TEST = "/v1/notices/test/slack"


@pytest.fixture
def running(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make settings changes report that a running node applied them."""
    reload = ReloadResult(**dict.fromkeys(ReloadResult.__struct_fields__, ()))
    change = settings_change.change_settings
    monkeypatch.setattr(
        settings_change,
        "change_settings",
        lambda *args, **kw: replace(change(*args, **kw), reload=reload),
    )


@pytest.mark.usefixtures("running", "member_home")
@pytest.mark.parametrize("errors", [{}, {"slack": "returned HTTP status 404: no_service"}])
def test_new_target_is_tested_once_and_kept_whatever_the_result(
    console: FakeConsole, certmesh: Certmesh, errors: dict[str, str]
) -> None:
    listing = make_notification_listing(
        make_notification_entry(7, "dropped" if errors else "sent", **errors)
    )
    console.answer("POST", TEST, listing)
    console.answer("GET", LIST, listing)
    result = certmesh(*SLACK, "--json")
    assert result.status == (Exit.ATTENTION if errors else Exit.OK)
    assert result.body["test"]["taken"] == (not errors)
    assert ("no_service" in result.err) == bool(errors)
    again = certmesh(*SLACK, "--json").body
    assert (again["changed"], again["test"]) == (False, None)
    assert certmesh(*SLACK, "--allow-http", "--no-test", "--json").body["test"] is None
    assert certmesh("notify", "test", "slack").status == (Exit.FAILED if errors else Exit.OK)


@pytest.mark.usefixtures("running", "member_home")
def test_add_needs_attention_if_the_node_does_not_answer(certmesh: Certmesh) -> None:
    result = certmesh(*SLACK, "--json")
    assert (result.status, result.body["test"]["taken"]) == (Exit.ATTENTION, False)


@pytest.mark.long
def test_missing_url_is_asked_for_and_not_shown(member_home: Paths) -> None:
    words = ("--home", str(member_home.home), *SLACK[:-1])
    status, shown = run_cli_on_pseudo_terminal(words, f" {SLACK[-1]} \n".encode())
    assert (status, b"T0K3N" in shown) == (Exit.OK, False), shown
    assert load_settings(member_home.settings).notify.slack == SLACK[-1]


@pytest.mark.long
@pytest.mark.parametrize("typed", [b" \n", b"hooks.example.org/T0K3N\n"])
def test_bad_url_at_the_prompt_is_refused_and_not_shown(member_home: Paths, typed: bytes) -> None:
    before = member_home.settings.read_text()
    words = ("--home", str(member_home.home), *SLACK[:-1])
    status, shown = run_cli_on_pseudo_terminal(words, typed)
    assert status in {Exit.USAGE, Exit.SETTINGS}, shown
    assert b"T0K3N" not in shown
    assert member_home.settings.read_text() == before


@pytest.mark.usefixtures("member_home")
def test_missing_url_without_a_terminal_is_a_usage_error(certmesh: Certmesh) -> None:
    result = certmesh(*SLACK[:-1], typed=f"{SLACK[-1]}\n")
    assert (result.status, "no terminal" in result.err) == (Exit.USAGE, True)


def test_options_stay_with_their_target(
    member_home: Paths, certmesh: Certmesh, tmp_path: Path
) -> None:
    root = SmallCA().root_pem
    (source := tmp_path / "root.pem").write_text(root, encoding="utf-16")
    result = certmesh(*SLACK, "--ca-file", str(source), "--allow-http", "--json")
    assert (result.status, result.body["test"]) == (Exit.OK, None)
    source.unlink()
    assert certmesh("notify", "add", "ntfy", "http://10.0.0.9/x").status == Exit.SETTINGS
    assert certmesh("notify", "add", "gotify", "https://push.lan?token=T0K3N").status == Exit.OK
    settings = load_settings(member_home.settings)
    copy = member_home.home / settings.notify.targets["slack"].ca_file
    assert (copy.read_text(), settings.notify.targets["gotify"].ca_file) == (root, "")
    assert "T0K3N" not in render_redacted_settings(settings)
    assert certmesh("notify", "remove", "slack").status == Exit.OK
    assert (copy.exists(), "slack" in member_home.settings.read_text()) == (False, False)


def test_failed_change_keeps_the_previous_secret(
    member_home: Paths, certmesh: Certmesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    add = ("notify", "add", "ntfy", "--secret-file", "-", "--replace")
    assert certmesh(*add, "https://a.lan/x", typed="grün\n").status == Exit.USAGE
    assert certmesh(*add, "https://a.lan/x", "--user", "ann", typed="grün\n").status == Exit.OK

    def fail(*_: object) -> None:
        raise SettingsError("read-only")

    monkeypatch.setattr(settings_change, "write_settings_file", fail)
    assert certmesh(*add, "https://b.lan/x", typed="tk_other\n").status == Exit.SETTINGS
    assert (member_home.home / "notify-ntfy.secret").read_text() == "grün\n"


@pytest.mark.usefixtures("member_home")
def test_smtp_on_port_465_suggests_smtps(certmesh: Certmesh) -> None:
    addresses = ("--from", "ca@example.org", "--to", "ops@example.org")
    result = certmesh("notify", "add", "smtp", "smtp://mail.lan:465", *addresses)
    assert (result.status, "smtps://mail.lan:465" in result.err) == (Exit.OK, True)


@pytest.mark.usefixtures("member_home")
@pytest.mark.parametrize("kind", ["slack", "discord", "teams", "webhook", "ntfy"])
def test_config_commands_do_not_print_the_secret_in_a_url(certmesh: Certmesh, kind: str) -> None:
    for command in (("set", f"notify.{kind}", "https://chat.lan/T0K3N?sig=T0K3N"), ("show",)):
        text = certmesh("config", *command).out
        assert ("https://chat.lan/" in text, "T0K3N" in text) == (True, False)
        is_in_json = "T0K3N" in certmesh("config", *command, "--json").out
        assert is_in_json == (kind in {"webhook", "ntfy"})


def test_ca_file_and_allow_http_are_kept_until_the_server_changes(
    member_home: Paths, certmesh: Certmesh, tmp_path: Path
) -> None:
    (source := tmp_path / "root.pem").write_text(SmallCA().root_pem)
    add, copy = ("notify", "add", "ntfy", "--replace"), member_home.home / "notify-ntfy-ca.pem"
    certmesh(*add, "http://push.lan/a", "--ca-file", str(source), "--allow-http")
    result = certmesh(*add, "http://push.lan/b", "--secret-file", "-", typed="tk_new\n")
    target = load_settings(member_home.settings).notify.targets["ntfy"]
    assert (result.status, target.ca_file) == (Exit.OK, copy.name)
    assert copy.read_text() == source.read_text()
    assert certmesh(*add, "http://other.lan/b").status == Exit.SETTINGS
    assert certmesh(*add, "https://other.lan/b").status == Exit.OK
    target = load_settings(member_home.settings).notify.targets["ntfy"]
    assert (target.ca_file, target.allow_http, copy.exists()) == ("", False, False)


@pytest.mark.usefixtures("member_home")
def test_add_warns_if_no_event_is_selected(certmesh: Certmesh) -> None:
    assert "notify.on" not in certmesh(*SLACK).err
    certmesh("config", "set", "notify.on", "[]")
    assert "notify.on" in certmesh(*SLACK).err


@pytest.mark.usefixtures("running")
def test_added_target_gets_a_test_notification_from_a_real_broker(
    certmesh: Certmesh, make_mesh, home: Path
) -> None:
    url = "https://127.0.0.1:9/hook"
    atlas = make_mesh(notify={"webhook": url})["atlas"]
    worker = atlas.broker.register_worker(Service.NOTIFY)

    def pretend_to_deliver() -> None:
        if claimed := notification_helpers.claim_next_notification_to_send(atlas, worker):
            notification_helpers.report_notification_delivery(atlas, worker, claimed[0], "webhook")

    options = ("--home", str(home / "atlas"), "--json")
    with running_console(atlas.broker, pretend_to_deliver):
        assert certmesh(*options, "notify", "add", "webhook", url).body["test"]["taken"]
        assert certmesh(*options, "notify", "test").body["targets"][0]["taken"]


@pytest.mark.usefixtures("member_home")
def test_refusal_of_plain_http_ends_with_its_advice(certmesh: Certmesh) -> None:
    result = certmesh("notify", "add", "webhook", "http://hooks.invalid/x")
    assert (result.status, "--allow-http" in result.err) == (Exit.SETTINGS, True)
    assert "$.notify" not in result.err
