"""`doctor` and `bugreport` on a real running node with injected faults."""

import base64
import json
import os
import signal
import tarfile
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from tests.support.faults.real_node import (
    RealNode,
    _build_setting_cli_options,
    _create_short_path_home_dir,
)
from tests.support.polling import eventually
from tests.support.ports import reserve_ports

PORT = reserve_ports()
SHOWN_ONCE = frozenset({"passphrase", "totp_key", "recovery"})
"""Secrets that are never stored in plaintext, so redaction cannot find them in hook output."""
pytestmark = [pytest.mark.faults, pytest.mark.mesh]


@dataclass(frozen=True)
class RunningNode:
    """A running node and all the secrets that its commands have printed."""

    pool: RealNode
    secrets: dict[str, str]

    def run_doctor_and_get_findings(self, *words: str) -> dict[str, dict[str, str]]:
        """Run `doctor` and return its findings by check name."""
        done = self.pool.run("doctor", "--skip", "ledger", *words)
        result: dict[str, Any] = json.loads(done.stdout)
        return {line["check"]: line for line in result["findings"]}


@pytest.fixture(scope="module")
def running_node() -> Iterator[RunningNode]:
    """A node shared by all tests in this module. Each test must leave it healthy."""
    pool = RealNode(_create_short_path_home_dir(), port=PORT)
    try:
        made = pool.certmesh(
            "init", "sick", *pool._build_address_cli_options(), *_build_setting_cli_options(())
        )
        pool.certmesh("up")
        eventually(pool.is_status_ok)
        invite = pool.certmesh("invite", "create", "nas")["invite"]
        token = pool.certmesh("token", "create", "grafana", "--scope", "read")["token"]
        shown = {name: made[name] for name in ("passphrase", "totp_key", "recovery")}
        yield RunningNode(pool, {**shown, "invite": invite, "token": token})
    finally:
        pool.stop_and_delete()


def test_doctor_reports_no_failure_on_healthy_node(running_node: RunningNode) -> None:
    failed = [
        line
        for line in running_node.run_doctor_and_get_findings().values()
        if line["state"] == "fail"
    ]
    assert failed == []


def test_doctor_fix_restarts_stopped_broker(running_node: RunningNode) -> None:
    running_node.pool.run_supervisorctl("stop", "broker")
    found = running_node.run_doctor_and_get_findings()
    assert found["broker"]["state"] == "fail"
    assert found["processes"]["detail"].startswith("down: broker")
    running_node.run_doctor_and_get_findings("--fix")
    eventually(lambda: running_node.run_doctor_and_get_findings()["broker"]["state"] == "ok")
    eventually(running_node.pool.is_status_ok)


def test_doctor_continues_when_console_is_frozen(running_node: RunningNode) -> None:
    console = running_node.pool.get_program_pids()["console"]
    os.kill(console, signal.SIGSTOP)
    try:
        found = running_node.run_doctor_and_get_findings("--timeout", "500ms")
    finally:
        os.kill(console, signal.SIGCONT)
    assert "within 0.5 s" in found["broker"]["detail"]
    assert found["pair"]["state"] == "ok"
    eventually(running_node.pool.is_status_ok)


def test_bugreport_contains_no_secrets_even_from_hook_logs(
    running_node: RunningNode, tmp_path: Path
) -> None:
    home = running_node.pool.home
    key = next(home.glob("certs/*/live/key.pem")).read_text()
    credential = (home / "credentials" / "ca-unlock").read_bytes()
    secrets = {
        **running_node.secrets,
        "key": key.splitlines()[1],
        "credential": credential.hex(),
        "credential in base64": base64.b64encode(credential).decode().rstrip("="),
    }
    kept_here = {name: text for name, text in secrets.items() if name not in SHOWN_ONCE}
    (home / "log" / "hook.log").write_text(f"{key}\n" + "\n".join(kept_here.values()))
    file = tmp_path / "report.tar.gz"
    running_node.pool.certmesh("bugreport", "-o", str(file))
    assert file.stat().st_mode & 0o777 == 0o600
    with tarfile.open(file) as archive:
        texts = {
            entry.name.removeprefix("report/"): archive.extractfile(entry).read().decode()
            for entry in archive
            if entry.isfile()
        }
    assert {"doctor.json", "status.json", "settings.toml", "log/broker.log"} <= set(texts)
    leaks = [
        (name, what)
        for name, text in texts.items()
        for what, secret in secrets.items()
        if secret in text
    ]
    assert leaks == []
