"""Unit tests for the demo's HTTPS service, working directory and options."""

import errno
import json
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import click
import pytest
from cryptography import x509
from cryptography.hazmat.primitives import serialization

from broker.cli.demo import main, nginx, tls
from broker.cli.demo.checks import StepError, poll_until
from broker.cli.demo.command import StepRange
from broker.cli.demo.context import DemoContext, DemoOptions
from broker.cli.demo.display import DemoProgressPrinter, read_log_tail
from broker.cli.demo.node import CommandResult, DemoNode, find_json_value
from broker.cli.demo.runner import STEPS, select_steps
from broker.cli.demo.steps import serve
from broker.cli.demo.tls import (
    NonReconnectingTLSConnection,
    TLSEndpoint,
    check_endpoint_rejects_client,
    create_client_tls_context,
    fetch_served_serial,
)
from broker.cli.demo.untrusted_ca import create_untrusted_identity
from broker.cli.demo.workdir import (
    MARKER_FILE,
    build_nodes,
    build_setting_arguments,
    create_workdir,
    remove_workdir,
)
from tests.support.pki.demo_ca import MinimalCA
from tests.support.polling import eventually
from tests.support.ports import reserve_ports


class DemoHTTPSService:
    """The demo's HTTPS service, running with a certificate from a test CA."""

    def __init__(self, home: Path) -> None:
        self.home = home
        self.authority = MinimalCA()
        self.live = home / "certs" / "node-c" / "live"
        self.live.parent.mkdir(parents=True)
        self.pid_file = home / "app.pid"
        self.endpoint = TLSEndpoint("127.0.0.1", reserve_ports(1), "node-c.demo.internal")
        self.trust = home / "root.pem"
        self.trust.write_bytes(self.authority.root_certificate_pem)
        self.caller = self.authority.write(home / "caller", "node-b.demo.internal")
        self.install_certificate(1)
        args = (str(self.live), "127.0.0.1", str(self.endpoint.port), str(self.pid_file))
        self.process = subprocess.Popen((sys.executable, "-m", "broker.cli.demo.app", *args))
        eventually(lambda: self.pid_file.exists() and self.pid_file.read_text())

    def install_certificate(self, version: int) -> None:
        """Write a new certificate and key and swap the `live` link, as the renewal worker does."""
        directory = self.live.parent / f"v{version:04}"
        self.authority.write(directory, self.endpoint.server_name)
        staged = self.live.with_name("staged")
        staged.symlink_to(directory.name)
        staged.replace(self.live)

    def reload(self) -> int:
        """Run the service's reload hook, as the renewal worker does; return its exit status."""
        environ = {**os.environ, "CERTMESH_LIVE_DIR": str(self.live)}
        args = (sys.executable, "-m", "broker.cli.demo.reload", str(self.pid_file))
        return subprocess.run(args, env=environ, check=False).returncode

    def serial(self) -> str:
        """Return the certificate serial that a new TLS handshake presents."""
        return fetch_served_serial(
            self.endpoint, create_client_tls_context(self.trust, self.caller)
        )


@pytest.fixture
def demo_https_service(home: Path) -> Iterator[DemoHTTPSService]:
    """The running demo service."""
    running = DemoHTTPSService(home)
    yield running
    running.process.terminate()
    running.process.wait()


def test_demo_service_accepts_member_and_rejects_other_clients(
    demo_https_service: DemoHTTPSService,
) -> None:
    connection = NonReconnectingTLSConnection(
        demo_https_service.endpoint,
        create_client_tls_context(demo_https_service.trust, demo_https_service.caller),
    )
    connection.connect()
    status, body = connection.get("/")
    connection.close()
    assert (status, body) == (200, b"hello node-b, this is node-c\n")
    assert check_endpoint_rejects_client(
        demo_https_service.endpoint, create_client_tls_context(demo_https_service.trust, None)
    )
    untrusted = create_untrusted_identity(
        demo_https_service.home / "foreign", "node-b.demo.internal"
    )
    assert check_endpoint_rejects_client(
        demo_https_service.endpoint, create_client_tls_context(demo_https_service.trust, untrusted)
    )


def test_expect_rejection_helper_fails_if_the_server_accepts_the_request(
    demo_https_service: DemoHTTPSService,
) -> None:
    with pytest.raises(StepError, match="should have rejected"):
        check_endpoint_rejects_client(
            demo_https_service.endpoint,
            create_client_tls_context(demo_https_service.trust, demo_https_service.caller),
        )


@pytest.mark.long
def test_demo_service_reload_swaps_certificate_and_keeps_open_connections(
    demo_https_service: DemoHTTPSService,
) -> None:
    connection = NonReconnectingTLSConnection(
        demo_https_service.endpoint,
        create_client_tls_context(demo_https_service.trust, demo_https_service.caller),
    )
    connection.connect()
    assert connection.get("/")[0] == 200
    line, before = connection.tls, demo_https_service.serial()
    demo_https_service.install_certificate(2)
    assert demo_https_service.reload() == 0
    assert demo_https_service.serial() != before
    assert connection.get("/")[0] == 200
    assert connection.sock is line
    connection.close()


def test_renewal_step_finds_the_hook_run_of_a_renewal_right_after_its_start(
    demo_https_service: DemoHTTPSService, monkeypatch: pytest.MonkeyPatch
) -> None:
    service, read_serial = demo_https_service, tls.read_live_certificate_serial
    node = DemoNode("node-c", "127.0.0.1", service.home)
    runs = [{"serial": read_serial(node), "exit": 0, "took_s": 1}]
    answers = {"hooks": [{"name": serve.HOOK}], "runs": runs}

    def read_serial_then_renew_once(node: DemoNode) -> str:
        serial = read_serial(node)
        if len(runs) == 1:
            service.install_certificate(2)
            runs.insert(0, {"serial": read_serial(node), "exit": service.reload(), "took_s": 2})
            answers["member"] = {"served": "served", "served_serial": read_serial(node)}
        return serial

    monkeypatch.setattr(tls, "read_live_certificate_serial", read_serial_then_renew_once)
    monkeypatch.setattr(tls, "APP_PORT", service.endpoint.port)
    monkeypatch.setattr(nginx, "find_executable", lambda: None)
    monkeypatch.setattr(DemoNode, "run_cli_checked", lambda *_: answers)
    display = DemoProgressPrinter(json=True, color=False)
    ctx = DemoContext(DemoOptions(), display, service.home, node, node, node, app=service.process)

    assert serve.check_renewal_reloads_service(ctx).endswith("hook reload-app 2 s")


def test_demo_service_keeps_old_certificate_when_new_key_does_not_match(
    demo_https_service: DemoHTTPSService,
) -> None:
    before = demo_https_service.serial()
    demo_https_service.install_certificate(2)
    (demo_https_service.live / "key.pem").write_bytes((demo_https_service.caller.key).read_bytes())
    os.kill(demo_https_service.process.pid, 1)
    assert eventually(lambda: demo_https_service.serial() == before)
    assert demo_https_service.process.poll() is None


def test_closed_connection_is_not_reopened_automatically(
    demo_https_service: DemoHTTPSService,
) -> None:
    """Otherwise the demo's check that a connection survived would always pass."""
    connection = NonReconnectingTLSConnection(
        demo_https_service.endpoint,
        create_client_tls_context(demo_https_service.trust, demo_https_service.caller),
    )
    connection.connect()
    assert connection.get("/")[0] == 200
    connection.close()
    with pytest.raises(Exception, match=r"^$"):
        connection.get("/")


def test_demo_impostor_certificate_has_a_member_name_and_a_matching_key(home: Path) -> None:
    identity = create_untrusted_identity(home / "foreign", "node-b.demo.internal")
    leaf = x509.load_pem_x509_certificate(identity.certificate.read_bytes())
    names = leaf.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    assert names.get_values_for_type(x509.DNSName) == ["node-b.demo.internal"]
    key = serialization.load_pem_private_key(identity.key.read_bytes(), None)
    assert key.public_key() == leaf.public_key()


def test_demo_never_removes_directory_it_did_not_create(home: Path) -> None:
    precious = home / "precious"
    precious.mkdir()
    (precious / "thesis.txt").write_text("ten years")
    with pytest.raises(StepError, match="not a demo directory"):
        create_workdir(precious)
    with pytest.raises(StepError):
        remove_workdir(precious)
    assert main(["--clean", "--home", str(precious)]) == 1
    assert (precious / "thesis.txt").read_text() == "ten years"


def test_create_workdir_replaces_previous_demo_directory(home: Path) -> None:
    workdir = create_workdir(home / "demo")
    (workdir / "node-a").mkdir()
    assert create_workdir(home / "demo") == workdir
    assert [entry.name for entry in workdir.iterdir()] == [MARKER_FILE]
    assert remove_workdir(home / "demo")
    assert not (home / "demo").exists()
    assert not remove_workdir(home / "demo")


def test_workdir_too_long_for_sockets_is_symlinked_to_short_path(home: Path) -> None:
    deep = home / ("d" * 90) / "demo"
    deep.parent.mkdir()
    workdir = create_workdir(deep)
    assert deep.is_symlink()
    assert (workdir / MARKER_FILE).exists()
    assert remove_workdir(deep)
    assert not deep.is_symlink()
    assert not workdir.exists()


def test_supervisor_pid_ignores_unrelated_process_with_reused_pid(home: Path) -> None:
    node = DemoNode("node-a", "127.0.0.1", home)
    table = home / "supervisord.conf"
    table.write_text("[supervisord]\npidfile=%(here)s/supervisord.pid\n")
    (home / "supervisord.pid").write_text(str(os.getpid()))
    assert node.find_supervisor_pid() is None
    args = (sys.executable, "-c", "input()", "-c", str(table))
    with subprocess.Popen(args, stdin=subprocess.PIPE) as ours:
        (home / "supervisord.pid").write_text(str(ours.pid))
        assert eventually(lambda: node.find_supervisor_pid() == ours.pid)
        ours.communicate(b"\n")
    assert node.find_supervisor_pid() is None


def test_setting_flags_encode_values_as_toml(home: Path) -> None:
    flags = build_setting_arguments(build_nodes(home)[2])
    assert 'node.addresses=["127.0.0.3"]' in flags
    assert 'policy.leaf_lifetime="60s"' in flags
    assert "policy.renew_at=0.333" in flags
    assert flags[::2] == ["--setting"] * (len(flags) // 2)


@pytest.mark.parametrize(
    ("text", "numbers"), [("6", {6}), ("1-6", {1, 2, 3, 4, 5, 6}), ("1-2,12", {1, 2, 12})]
)
def test_step_range_parses_numbers_ranges_and_lists(text: str, numbers: set[int]) -> None:
    assert StepRange().convert(text, None, None) == numbers


@pytest.mark.parametrize("text", ["", "a", "1-", "99", "-"])
def test_step_range_without_valid_step_is_usage_error(text: str) -> None:
    with pytest.raises(click.UsageError):
        StepRange().convert(text, None, None)


def test_select_steps_includes_prerequisites() -> None:
    assert [step.number for step in select_steps(frozenset({12}))] == [1, 2, 4, 12]
    assert select_steps(frozenset()) == STEPS


def test_demo_step_numbers_and_names_are_stable() -> None:
    assert {step.number: step.name for step in STEPS} == {
        1: "start nodes",
        2: "create mesh",
        3: "node-b joins",
        4: "node-c joins",
        5: "mutual TLS",
        6: "renewal + hook",
        7: "kill a worker",
        8: "hot standby",
        9: "kill the primary",
        10: "renew at the heir",
        11: "node-a returns",
        12: "revoke node-c",
        13: "audit",
    }


def test_failed_step_prints_reason_hint_and_log_tail(
    home: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    log = home / "broker.log"
    log.write_text("".join(f"line {number}\n" for number in range(100)))
    error = StepError("the port is shut", hint="certmesh up", log=log)
    DemoProgressPrinter(json=False, color=False).print_step_failed(5, "mutual TLS", error, 1.2)
    shown = capsys.readouterr().out
    assert "FAIL" in shown
    assert "why   the port is shut" in shown
    assert "do    certmesh up" in shown
    assert "line 99" in shown
    assert "line 80" not in shown
    assert "\x1b" not in shown


def test_log_tail_strips_terminal_escape_sequences(home: Path) -> None:
    log = home / "gateway.log"
    log.write_text("join from \x1b[2Jevil\n")
    assert "\x1b" not in "".join(read_log_tail(log))
    assert read_log_tail(home / "nowhere.log") == ["(log file not found)"]


def test_poll_until_timeout_includes_last_error() -> None:

    def failing_probe() -> bool:
        raise StepError("connection refused")

    with pytest.raises(StepError, match=r"0\.1 s.*the port open \(connection refused\)"):
        poll_until("the port open", failing_probe, 0.1)


def test_find_value_returns_first_match_in_nested_json() -> None:
    answer = {"schema": "s", "node": {"role": "member"}, "members": [{"role": "primary"}]}
    assert find_json_value(answer, "role") == "member"
    assert find_json_value(answer, "nothing") is None


def test_command_result_exposes_error_code_and_summary() -> None:
    refused = CommandResult(7, ({"code": "pin_mismatch", "detail": "another CA"},), "", ("join",))
    assert refused.code == "pin_mismatch"
    assert "exit 7, another CA" in refused.error_summary


def test_demo_fails_with_json_report_when_port_is_in_use(
    home: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    import socket  # noqa: PLC0415 (only this test binds a port)

    with socket.create_server(("127.0.0.2", 18742)):
        assert main(["--json", "--home", str(home / "demo")]) == 1
    shown = json.loads(capsys.readouterr().out)
    assert shown["schema"] == "certmesh.demo/1"
    assert shown["failed"] == 1
    assert os.strerror(errno.EADDRINUSE) in shown["steps"][0]["detail"]
