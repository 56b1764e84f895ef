"""`certmesh doctor` on a stopped node with real files and ports, one injected fault per test."""

import errno
import os
import pwd
import re
import socket
import sqlite3
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import msgspec
import pytest

from broker.cli.doctor.finding import Finding
from broker.cli.service import control
from broker.cli.service.unit import SystemdUnit
from broker.common.clock import wall_clock_s
from broker.common.runtime.exit_codes import Exit
from broker.common.runtime.files import ensure_private_directory
from broker.common.runtime.paths import Paths
from broker.common.settings import shared
from broker.common.settings.sections import Settings
from broker.common.units import HOUR_S, UnixSeconds
from broker.server.rules.pki.crl import sign_crl
from broker.wire.codec import decode_journal_record
from broker.wire.console_api import HookRun
from broker.wire.journal.facts import MeshCreated
from tests.broker.cli.commands.mutual_tls import (
    serve_one_mutual_tls_connection,
    write_key_and_certificate,
)
from tests.broker.cli.stopped_node import create_stopped_node, install_certificate
from tests.support.cli.cli_runner import Certmesh
from tests.support.mesh.failover_drill_helpers import FailoverDrillTestMesh
from tests.support.tls_devices import TLSDevice
from tests.support.workers.small_ca import SmallCA
from workers.shared.certificates.pem import encode_crl_pem

SKIP_HOST_CHECKS = ("--skip", "clock", "--skip", "ledger", "--skip", "disk")
"""Skips the checks that depend on the machine or need a subprocess."""


@pytest.fixture
def stopped_node_paths(home: Path) -> Paths:
    """A healthy node that is not running."""
    return create_stopped_node(home)


def run_doctor_and_get_findings(certmesh: Certmesh, *words: str) -> dict[str, dict[str, str]]:
    """Run `doctor` and return its findings by check name, preferring failures."""
    result = certmesh("doctor", "--json", *SKIP_HOST_CHECKS, *words)
    assert result.status == Exit.ATTENTION  # the node is down, which is a finding
    finding: dict[str, dict[str, str]] = {}
    for line in result.body["findings"]:
        if finding.get(line["check"], {}).get("state") != "fail":
            finding[line["check"]] = line
    return finding


EXPECTED_OUTPUT = """\
ok    settings          HOME/certmesh.toml
ok    files             N files owned by OWNER; secret files are private
fail  processes         the node is not running
                        do: certmesh --home HOME up
ok    CA                3650 d left, CA key is on this host
ok    pair              key and certificate match
ok    chain             chains to the pinned root
ok    certificate       SERIAL 28 d left
ok    survival          works without a CA until DAY (28 d), when the certificate expires
skip  served            no ports are listed in [renewal] probe
skip  hooks             no deploy hooks are configured
skip  trust stores      not installed: browsers and curl on this host do not trust the mesh
                        do: certmesh --home HOME trust install
skip  discovery         requires a running node
skip  standby           requires a running node
1 failure, 0 warnings
"""


def test_doctor_prints_full_report_for_stopped_node(
    stopped_node_paths: Paths, certmesh: Certmesh
) -> None:
    result = certmesh("doctor", "-v", *SKIP_HOST_CHECKS)
    out = result.out.replace(str(stopped_node_paths.home), "HOME").replace(
        f" owned by {stopped_node_paths.home.owner()};", " owned by OWNER;"
    )
    out = re.sub(r"\d+ files", "N files", re.sub(r"(\w\w:){2}\w\w…", "SERIAL", out))
    out = out.replace("3649 d", "3650 d")  # a second may have passed since the CA was created
    out = re.sub(r"until \S+", "until DAY", out)
    assert (out, result.err, result.status) == (EXPECTED_OUTPUT, "", Exit.ATTENTION)


@pytest.mark.usefixtures("stopped_node_paths")
def test_doctor_lists_only_problems_and_advice(certmesh: Certmesh) -> None:
    result = certmesh("doctor", *SKIP_HOST_CHECKS)
    shown = re.findall(r"(?m)^(ok|skip|warn|fail) +(\w+)", result.out)
    assert shown == [("fail", "processes"), ("skip", "trust")]
    assert "7 checks passed, 5 skipped" in result.out
    assert result.status == Exit.ATTENTION


@pytest.mark.usefixtures("stopped_node_paths")
def test_doctor_always_says_whether_sites_refuse_revoked_certificates(
    certmesh: Certmesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    findings = [
        Finding("revocation", "ok", "wiki enforces the newest CRL"),
        Finding("revocation", "skip", "photos accepts revoked certificates"),
    ]
    monkeypatch.setattr("broker.cli.commands.doctor.run_checks", lambda *_: findings)
    shown = certmesh("doctor").out
    assert all(finding.detail in shown for finding in findings)


def test_doctor_fix_restricts_world_readable_key(
    stopped_node_paths: Paths, certmesh: Certmesh
) -> None:
    key = stopped_node_paths.certificates / "atlas" / "v0001" / "key.pem"
    key.chmod(0o644)
    finding = run_doctor_and_get_findings(certmesh)["files"]
    assert (finding["state"], finding["hint"]) == (
        "fail",
        f"certmesh --home {stopped_node_paths.home} doctor --fix",
    )
    assert f"{key} (644)" in finding["detail"]
    mended = certmesh("doctor", "--fix", "--json", *SKIP_HOST_CHECKS).body["mended"]
    assert mended == [f"chmod 600 {key}"]
    assert key.stat().st_mode & 0o777 == 0o600
    assert run_doctor_and_get_findings(certmesh)["files"]["state"] == "ok"


@pytest.mark.parametrize("secret", ["shared:notify.ntfy_token_file", "token", "{}/token"])
def test_doctor_does_not_look_for_alert_secrets_in_the_working_directory(
    stopped_node_paths, certmesh, tmp_path, monkeypatch, secret
):
    monkeypatch.chdir(tmp_path)
    file = Path(secret.format(tmp_path))
    file.touch()
    file.chmod(0o644)
    values = {"notify.ntfy": "https://127.0.0.1/ca", "notify.ntfy_token_file": str(file)}
    (stopped_node_paths.data / shared.FILE_NAME).write_bytes(msgspec.json.encode({"ntfy": values}))
    state = run_doctor_and_get_findings(certmesh)["files"]["state"]
    assert state == ("fail" if file.is_absolute() else "ok")


def test_doctor_fix_creates_missing_log_directory(
    stopped_node_paths: Paths, certmesh: Certmesh
) -> None:
    stopped_node_paths.log.rmdir()
    assert run_doctor_and_get_findings(certmesh)["files"]["state"] == "fail"
    run_doctor_and_get_findings(certmesh, "--fix")
    assert stopped_node_paths.log.stat().st_mode & 0o777 == 0o700


def test_doctor_reports_file_owned_by_another_user(
    stopped_node_paths: Paths, certmesh: Certmesh
) -> None:
    if os.geteuid() != 0:
        pytest.skip("chown requires root")
    os.chown(stopped_node_paths.membership, 65_534, -1)
    finding = run_doctor_and_get_findings(certmesh)["files"]
    assert finding["state"] == "fail"
    assert "membership.json belongs to nobody" in finding["detail"]
    assert finding["hint"].startswith("sudo chown")


def test_doctor_reports_key_that_does_not_match_certificate(
    stopped_node_paths: Paths, certmesh: Certmesh
) -> None:
    _, other_key = SmallCA().issue_server_chain_and_key("atlas")
    (stopped_node_paths.certificates / "atlas" / "live" / "key.pem").write_bytes(other_key)
    finding = run_doctor_and_get_findings(certmesh)["pair"]
    assert (finding["state"], finding["detail"][:8]) == ("fail", "key.pem:")


def test_doctor_reports_certificate_from_another_ca(
    stopped_node_paths: Paths, certmesh: Certmesh
) -> None:
    chain, _ = SmallCA().issue_server_chain_and_key("atlas")
    live = stopped_node_paths.certificates / "atlas" / "live"
    (live / "cert.pem").write_bytes(chain)
    assert run_doctor_and_get_findings(certmesh)["chain"]["state"] == "fail"


def test_doctor_reports_crl_that_expires_before_certificate(
    stopped_node_paths: Paths, certmesh: Certmesh
) -> None:
    assert run_doctor_and_get_findings(certmesh)["survival"]["state"] == "ok"
    write_crls(stopped_node_paths, 5 * 86_400)
    finding = run_doctor_and_get_findings(certmesh)["survival"]
    assert (finding["state"], "revocation list expires" in finding["detail"]) == ("warn", True)
    assert finding["hint"].endswith("peers")
    write_crls(stopped_node_paths, -60)
    finding = run_doctor_and_get_findings(certmesh)["survival"]
    assert (finding["state"], "reject all" in finding["detail"]) == ("fail", True)


def test_doctor_reports_missing_crl_for_one_ca_in_chain(
    stopped_node_paths: Paths, certmesh: Certmesh
) -> None:
    write_crls(stopped_node_paths, 90 * 86_400)
    assert run_doctor_and_get_findings(certmesh)["survival"]["state"] == "ok"
    lists = stopped_node_paths.trust / "crl.pem"
    end = b"-----END X509 CRL-----\n"
    lists.write_bytes(lists.read_bytes().split(end)[0] + end)
    finding = run_doctor_and_get_findings(certmesh)["survival"]
    assert (finding["state"], "lacks the CRL" in finding["detail"]) == ("fail", True)


def write_crls(node: Paths, left_s: int) -> None:
    """Write `trust/crl.pem` with an intermediate CA CRL that expires in `left_s` seconds."""
    mesh, now = FailoverDrillTestMesh(node, Settings()), wall_clock_s()
    crl = sign_crl(mesh.load_issuer(), [], number=2, now=now - 86_400, next_update=now + left_s)
    ledger = mesh.open()
    created = decode_journal_record(ledger.list_audit_rows(0, 1)[0].payload)
    ledger.close()
    assert isinstance(created, MeshCreated)
    ensure_private_directory(node.trust)
    (node.trust / "crl.pem").write_text(encode_crl_pem(crl) + encode_crl_pem(created.root_crl))


def test_doctor_guesses_no_due_time_for_a_stopped_node(
    stopped_node_paths: Paths, certmesh: Certmesh
) -> None:
    install_certificate(FailoverDrillTestMesh(stopped_node_paths, Settings()), age_s=28 * 86_400)
    finding = run_doctor_and_get_findings(certmesh)["certificate"]
    assert (finding["state"], "renew" in finding["detail"]) == ("ok", False)


@pytest.fixture
def occupied_port() -> Iterator[int]:
    """A port on which the test process is listening."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        yield listener.getsockname()[1]


def test_doctor_reports_pid_of_process_using_port(
    stopped_node_paths: Paths, certmesh: Certmesh, occupied_port: int
) -> None:
    stopped_node_paths.settings.write_text(
        f'[listen]\nmesh = "127.0.0.1:{occupied_port}"\nenroll = "192.0.2.1:7642"\n'
    )
    result = certmesh("doctor", "--json", *SKIP_HOST_CHECKS).body["findings"]
    ports = [line["detail"] for line in result if line["check"] == "ports"]
    assert f"pid {os.getpid()}" in ports[1]
    assert " 192.0.2.1:7642" in ports[0]
    assert os.strerror(errno.EADDRNOTAVAIL) in ports[0]


def test_doctor_reports_invalid_setting_and_continues(
    stopped_node_paths: Paths, certmesh: Certmesh
) -> None:
    stopped_node_paths.settings.write_text(
        '[log]\nlevel = "loud"\n[renewal]\nprobe = ["tcp://127.0.0.1:1"]\n'
    )
    finding = run_doctor_and_get_findings(certmesh)
    assert (finding["settings"]["state"], "loud" in finding["settings"]["detail"]) == ("fail", True)
    assert finding["pair"]["state"] == "ok"
    assert "cannot connect to 127.0.0.1:1" in finding["served"]["detail"]


def test_doctor_reports_service_serving_old_certificate(
    stopped_node_paths: Paths, certmesh: Certmesh, tmp_path: Path
) -> None:
    write_key_and_certificate(tmp_path / "old", serial=0x4C11E0AA, from_days=-1, to_days=10)
    with serve_one_mutual_tls_connection(tmp_path / "old") as address:
        stopped_node_paths.settings.write_text(f'[renewal]\nprobe = ["tcp://{address}"]\n')
        finding = run_doctor_and_get_findings(certmesh)["served"]
    assert finding["state"] == "fail"
    assert f"tcp://{address} serves 4c:11:e0" in finding["detail"]


@pytest.mark.parametrize(("file", "state"), [("fullchain.pem", "ok"), ("cert.pem", "fail")])
def test_doctor_verifies_the_chain_that_a_service_presents(
    stopped_node_paths: Paths, certmesh: Certmesh, tmp_path: Path, file: str, state: str
) -> None:
    live, pair = stopped_node_paths.certificates / "atlas/live", tmp_path / "pair.pem"
    pair.write_bytes((live / file).read_bytes() + (live / "key.pem").read_bytes())
    with TLSDevice() as service:
        service.load(pair)
        stopped_node_paths.settings.write_text(f'[renewal]\nprobe = ["{service.target}"]\n')
        assert run_doctor_and_get_findings(certmesh)["served"]["state"] == state


def test_doctor_reports_missing_and_failed_hooks(
    stopped_node_paths: Paths, certmesh: Certmesh
) -> None:
    stopped_node_paths.settings.write_text(
        '[[hook]]\nname = "nginx"\ncommand = ["/no/such/program"]\n'
        '[[hook]]\nname = "db"\ncommand = ["true"]\n'
    )
    at = UnixSeconds(wall_clock_s() - 3 * HOUR_S)
    runs = [
        HookRun(at, "db", "renewed", 0, 0.1),
        HookRun(at, "db", "renewed", 1, 0.1, output="one\npermission denied\n"),
        HookRun(at, "removed", "renewed", 1, 0.1),
    ]
    stopped_node_paths.hook_log_file.write_bytes(
        b"\n".join([*map(msgspec.json.encode, runs), b"{torn"])
    )
    finding = run_doctor_and_get_findings(certmesh)
    assert finding["hook nginx"]["detail"] == "program not found: /no/such/program"
    assert finding["hook db"]["detail"].endswith('status 1, 3 h ago: "permission denied"')
    assert finding["hook db"]["hint"].endswith("hook test db")
    assert "hook removed" not in finding


@pytest.mark.skipif(os.geteuid() != 0, reason="hooks switch user only when run by root")
def test_doctor_reports_hooks_that_cannot_run_before_they_fail(
    stopped_node_paths: Paths, certmesh: Certmesh
) -> None:
    stopped_node_paths.settings.write_text(
        '[[hook]]\nname = "web"\ncommand = ["systemctl", "reload", "nginx"]\n'
        '[[hook]]\nname = "db"\ncommand = ["true"]\nuser = "no-such-user"\nretries = 2\n'
    )
    script = stopped_node_paths.home / "hooks.d/deploy/push"
    script.parent.mkdir(mode=0o700, parents=True)
    script.touch()
    script.chmod(0o777)
    finding = run_doctor_and_get_findings(certmesh)
    assert finding["hook web"]["hint"].endswith("hook allow web")
    assert finding["hook db"]["hint"].endswith("hook add db --replace --retries=2 -- true")
    assert finding["hook deploy/push"]["hint"] == f"chmod go-w {script}"


@pytest.mark.faults
def test_doctor_reports_a_tampered_journal_entry(
    stopped_node_paths: Paths, certmesh: Certmesh
) -> None:
    with closing(sqlite3.connect(stopped_node_paths.ledger)) as connection:
        connection.execute("DROP TRIGGER journal_is_append_only")
        connection.execute("UPDATE journal SET actor = 'mallory' WHERE sequence = 2")
        connection.commit()
    result = certmesh("doctor", "--json", "--skip", "clock").body["findings"]
    ledger = next(line for line in result if line["check"] == "ledger")
    assert (ledger["state"], ledger["detail"][:6]) == ("fail", "row 2:")


@pytest.mark.faults
def test_doctor_does_not_suggest_restore_for_unreachable_database(
    stopped_node_paths: Paths, certmesh: Certmesh
) -> None:
    pytest.importorskip("psycopg", reason="the extra certmesh-lan[postgres] is not installed")
    away = (
        f'\n[broker]\ndatabase = "postgresql://certmesh@/certmesh?host={stopped_node_paths.home}"\n'
    )
    stopped_node_paths.settings.write_text(stopped_node_paths.settings.read_text() + away)
    result = certmesh("doctor", "--json", "--skip", "clock").body["findings"]
    ledger = next(line for line in result if line["check"] == "ledger")
    assert ledger["state"] == "fail"
    assert "cannot connect to the ledger database" in ledger["detail"]
    assert ledger["hint"].startswith("start the database or correct broker.database")


def test_doctor_without_node_exits_6(tmp_path: Path, certmesh: Certmesh) -> None:
    assert certmesh("doctor", "--home", str(tmp_path)).status == Exit.NO_MESH


def test_doctor_judges_a_symlinked_directory_by_its_target(
    stopped_node_paths: Paths, certmesh: Certmesh
) -> None:
    run = stopped_node_paths.run
    target = run.rename(run.with_name("moved"))
    run.symlink_to(target)
    assert run_doctor_and_get_findings(certmesh)["files"]["state"] == "ok"
    target.chmod(0o755)
    assert run_doctor_and_get_findings(certmesh)["files"]["state"] == "fail"
    certmesh("doctor", "--fix", "--json", *SKIP_HOST_CHECKS)
    assert run_doctor_and_get_findings(certmesh)["files"]["state"] == "ok"


def test_files_of_another_user_than_the_units_are_named_by_doctor_and_a_failed_start(
    stopped_node_paths: Paths, certmesh: Certmesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    home, owner = stopped_node_paths.home, pwd.getpwuid(os.geteuid()).pw_name
    unit = SystemdUnit(home, Path("/usr/bin/certmesh"), system=True)
    monkeypatch.setattr(control, "find_installed_systemd_unit", lambda _: unit)
    monkeypatch.setattr(control, "run_system_command", lambda _: "")
    monkeypatch.setattr("broker.cli.service.account.run_system_command", lambda _: "daemon\n")
    finding = run_doctor_and_get_findings(certmesh)["files"]
    assert (finding["state"], finding["hint"]) == ("fail", f"sudo chown -Rh daemon {home}")
    assert f"belongs to {owner}, not daemon" in finding["detail"]
    hint = control.advise_on_failed_start(unit)
    assert f"belongs to {owner}," in hint
    assert hint.endswith(f"chown -R daemon: {home}")
