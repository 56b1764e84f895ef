"""The `hook` commands, and how `cert show` reports a certificate that is waiting for hooks."""

import json
import os
import tomllib
from pathlib import Path

import msgspec
import pytest

from broker.common.clock import wall_clock_s
from broker.common.runtime.exit_codes import Exit
from broker.common.runtime.paths import Paths
from broker.common.units import UnixSeconds
from broker.wire.console_api import CertificateView, HookRun, HookRunsView
from tests.broker.cli.commands.mutual_tls import write_key_and_certificate
from tests.support.cli.cli_runner import Certmesh
from tests.support.cli.fake_console import FakeConsole
from tests.support.cli.sample_views import NOW

DAY_S = 86_400
CERTIFICATE = CertificateView(
    host="atlas",
    present=True,
    serial="4c11",
    not_before=UnixSeconds(wall_clock_s() - DAY_S),
    not_after=UnixSeconds(wall_clock_s() + 9 * DAY_S),
    renew_at=UnixSeconds(wall_clock_s() + 5 * DAY_S),
    served="failed",
    served_serial="4c11",
    sans=("atlas.internal",),
    last_error="",
    files={},
)


def read_hooks_from_settings(paths: Paths) -> list[dict[str, object]]:
    """Return the hooks of the settings file."""
    found = tomllib.loads(paths.settings.read_text()).get("hook", [])
    assert isinstance(found, list)
    return found


@pytest.mark.parametrize("event", ["issued", "renewed", "revoked", "ca_changed", "crl_changed"])
def test_hook_add_accepts_every_event(paths: Paths, certmesh: Certmesh, event: str) -> None:
    assert certmesh("hook", "add", "x", "--event", event, "--", "true").status == Exit.OK
    assert read_hooks_from_settings(paths)[0]["event"] == [event]


def test_reload_hook_subscribes_to_crl_changes_by_default(paths: Paths, certmesh: Certmesh) -> None:
    everything = ["issued", "renewed", "ca_changed", "crl_changed"]
    certmesh("hook", "add", "web", "--", "systemctl", "reload", "nginx")
    certmesh("hook", "add", "own", "--event", "renewed", "--", "systemctl", "reload", "nginx")
    certmesh("hook", "add", "mail", "--", "systemctl", "restart", "postfix")
    assert [hook.get("event") for hook in read_hooks_from_settings(paths)] == [
        everything,
        ["renewed"],
        None,
    ]


def test_hook_add_and_remove_dry_run_validate_but_change_nothing(
    paths: Paths, certmesh: Certmesh
) -> None:
    certmesh("hook", "add", "old", "--", "true")
    before = paths.settings.read_bytes()
    result = certmesh("hook", "add", "web", "--dry-run", "--", "true", "--quiet")
    assert (result.status, result.out) == (Exit.OK, "would add hook web\n")
    assert certmesh("hook", "add", "old", "--dry-run", "--", "false").status == Exit.CONFLICT
    gone = certmesh("hook", "remove", "old", "--dry-run")
    assert (gone.status, gone.out) == (Exit.OK, "would remove hook old\n")
    body = certmesh("hook", "remove", "old", "--dry-run", "--json").body
    assert body == {
        "schema": "certmesh.hook-remove/1",
        "name": "old",
        "changed": True,
        "dry_run": True,
    }
    assert paths.settings.read_bytes() == before


@pytest.mark.skipif(os.geteuid() != 0, reason="hooks switch user only when run by root")
def test_hook_add_as_root_warns_that_hook_runs_as_nobody(paths: Paths, certmesh: Certmesh) -> None:
    paths.settings.write_text("")
    result = certmesh("hook", "add", "web", "--", "true")
    assert "runs as nobody; use --user root" in result.err
    assert not certmesh("hook", "add", "own", "--user", "root", "--", "true").err


@pytest.mark.skipif(os.geteuid() != 0, reason="hooks switch user only when run by root")
@pytest.mark.parametrize(
    ("toml", "command", "user"),
    [
        ("", "systemctl reload nginx", "root"),
        ("", "/usr/bin/systemctl kill -s HUP app", "root"),
        ("", "/srv/systemctl reload nginx", None),
        ("", "systemctl poweroff", None),
        ('node.hook_user = "daemon"', "systemctl reload nginx", None),
    ],
)
def test_hook_add_on_root_node_runs_only_a_plain_systemctl_command_as_root(
    paths: Paths, certmesh: Certmesh, toml: str, command: str, user: str | None
) -> None:
    paths.settings.write_text(f"{toml}\n")
    assert certmesh("hook", "add", "web", "--", *command.split()).status == Exit.OK
    assert [hook.get("user") for hook in read_hooks_from_settings(paths)] == [user]


@pytest.mark.skipif(os.geteuid() != 0, reason="hooks switch user only when run by root")
@pytest.mark.parametrize("repair", ["allow web --yes", "add web -- systemctl restart nginx"])
def test_systemctl_hook_that_runs_as_nobody_can_be_repaired(
    paths: Paths, certmesh: Certmesh, repair: str
) -> None:
    paths.settings.write_text(
        '[[hook]]\nname = "web"\ncommand = ["systemctl", "restart", "nginx"]\n'
    )
    assert certmesh("hook", *repair.split()).status == Exit.OK
    assert [hook.get("user") for hook in read_hooks_from_settings(paths)] == ["root"]


@pytest.mark.long
def test_hook_test_verbose_prints_hook_environment(paths: Paths, certmesh: Certmesh) -> None:
    certmesh("hook", "add", "web", "--event", "revoked", "--", "sh", "-c", "echo hi")
    result = certmesh("hook", "test", "web", "-v")
    assert result.status == Exit.OK
    environment = dict(line.split(None, 1) for line in result.out.splitlines() if line.count("  "))
    assert environment["CERTMESH_EVENT"] == "revoked"
    assert environment["CERTMESH_DRY_RUN"] == "1"
    assert environment["RENEWED_LINEAGE"] == str(paths.certificates / "atlas" / "live")
    assert result.out.endswith("hi\n")
    assert "CERTMESH" not in certmesh("hook", "test", "web").out
    assert certmesh("hook", "test", "web", "--json").body["environment"]["PATH"]


def test_hook_log_full_prints_escaped_output_of_last_failed_run(
    console: FakeConsole, certmesh: Certmesh
) -> None:
    runs = (
        HookRun(at=NOW, hook="web", event="renewed", exit=0, took_s=0.4, output="fine\n"),
        HookRun(at=NOW, hook="web", event="renewed", exit=1, took_s=0.4, output="one\n\x1b[2J\n"),
        HookRun(at=NOW, hook="web", event="renewed", exit=2, took_s=0.4, output="older\n"),
    )
    console.answer("GET", "/v1/hooks/runs?limit=20&name=web", HookRunsView(runs))
    result = certmesh("hook", "log", "web", "--full")
    head, *rest = result.out.splitlines()
    assert head.startswith("fail (exit 1)  web  renewed  2026-")
    assert rest == ["one", r"\x1b[2J"]
    body = certmesh("hook", "log", "web", "--full", "--json").body
    assert (body["run"]["exit"], body["run"]["output"]) == (1, "one\n\x1b[2J\n")
    console.answer("GET", "/v1/hooks/runs?limit=20", HookRunsView(runs[:1]))
    assert certmesh("hook", "log", "--full").out == "no failed runs found\n"
    assert certmesh("hook", "log", "--full", "--json").body["run"] is None


def write_certificate_versions(paths: Paths, *serials: int, live: int) -> Path:
    """Write one certificate version per serial and link `live` to version number `live`."""
    directory = paths.certificates / "atlas"
    for number, serial in enumerate(serials, start=1):
        write_key_and_certificate(
            directory / f"v{number:04d}", serial=serial, from_days=-1, to_days=10
        )
    (directory / "live").symlink_to(f"v{live:04d}")
    return directory


def test_cert_show_reports_a_new_certificate_that_is_waiting_for_its_hooks(
    console: FakeConsole, paths: Paths, certmesh: Certmesh
) -> None:
    console.answer("GET", "/v1/certificate", msgspec.structs.replace(CERTIFICATE, sans=()))
    directory = write_certificate_versions(paths, 0xAA, 0x4C11, 0xBEEF, live=2)
    record = {"serial": "4c11", "state": "failed", "detail": "hook web exit 1"}
    (directory / "delivery.json").write_text(json.dumps(record))
    assert "(v0003) is waiting for its hooks" in certmesh("cert", "show").out
    body = certmesh("cert", "show", "--json").body
    assert body["held"] == "beef"
    assert body["delivery"] == record
    assert body["sans"] == ["atlas.internal"], "the names are those of the live certificate"
    assert [(row["version"], row["live"], row["held"]) for row in body["versions"]] == [
        ("v0003", False, True),
        ("v0002", True, False),
        ("v0001", False, False),
    ]


def test_cert_show_ignores_damaged_certificate_versions(
    console: FakeConsole, paths: Paths, certmesh: Certmesh
) -> None:
    console.answer("GET", "/v1/certificate", CERTIFICATE)
    directory = write_certificate_versions(paths, 0xAA, 0x4C11, live=2)
    (directory / "v0001" / "cert.pem").write_text("damaged")
    (directory / "v0003").mkdir()
    (directory / "vacation").mkdir()
    (directory / "delivery.json").write_bytes(b"\xff{")
    body = certmesh("cert", "show", "--json").body
    assert (body["held"], body["delivery"]["state"]) == (None, "unknown")
    assert [row["version"] for row in body["versions"]] == ["v0002"]
