"""Tests for the gateway process: startup, events, shared ports and graceful shutdown."""

import json
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from broker.common.runtime.exit_codes import Exit
from broker.common.runtime.paths import Paths
from broker.wire.events import CertificateChanged
from broker.wire.hosts.roster import WhoAmI, WhoAmIAnswer
from broker.wire.processes.liveness import Goodbye, RegisterWorker, WorkerHeartbeat
from tests.support.polling import PATIENCE_S, eventually
from tests.support.ports import reserve_ports
from tests.support.stub_broker import StubBroker
from tests.support.workers.server_harness import open_https_client
from tests.support.workers.tls_server_test_ca import (
    TLSServerTestCA,
    install_live_certificate,
    write_membership_file,
)
from workers.shared.httpserver.tls import WAITING_FOR_MEMBERSHIP

pytestmark = pytest.mark.long

ROOT = Path(__file__).parents[3]
StartGateway = Callable[..., subprocess.Popen[bytes]]


@pytest.fixture
def free_tcp_port() -> int:
    """A TCP port that no other test uses."""
    return reserve_ports(1)


@pytest.fixture
def start_gateway(paths: Paths, free_tcp_port: int) -> Iterator[StartGateway]:
    """A function that starts a gateway with only the mesh port. Processes are killed afterwards."""
    paths.settings.write_text(
        f'[node]\nname = "atlas"\n[listen]\nenroll = ""\nmesh = "127.0.0.1:{free_tcp_port}"\n'
    )
    running = []

    def start_gateway_process(*flags: str, name: str = "gateway") -> subprocess.Popen[bytes]:
        log = (paths.log / f"{name}.log").open("wb")
        command = [sys.executable, "-m", "workers.gateway", str(paths.settings), *flags]
        environ = {**os.environ, "SUPERVISOR_PROCESS_NAME": name}
        with log:
            process = subprocess.Popen(
                command, stdout=log, stderr=subprocess.STDOUT, cwd=ROOT, env=environ
            )
        running.append(process)
        return process

    yield start_gateway_process
    for process in running:
        process.kill()
        process.wait(PATIENCE_S)


def read_log_entries(paths: Paths, name: str = "gateway") -> list[dict[str, object]]:
    """Return all entries in a process's log."""
    text = (paths.log / f"{name}.log").read_text()
    return [json.loads(line) for line in text.splitlines() if line.startswith("{")]


def find_log_entries_for_event(
    paths: Paths, event: str, name: str = "gateway"
) -> list[dict[str, object]]:
    """Return a process's log entries for `event`."""
    return [line for line in read_log_entries(paths, name) if line["event"] == event]


def active_member_whoami_reply(request: WhoAmI) -> WhoAmIAnswer:
    """Return the `WhoAmIAnswer` that the broker would send to an active member."""
    return WhoAmIAnswer(
        host=request.peer.host, member_id="c", role="member", serial="1", state="active"
    )


@pytest.mark.smoke
def test_gateway_waits_for_a_certificate_reloads_it_and_exits_on_sigterm(
    paths: Paths, start_gateway: StartGateway, free_tcp_port: int
) -> None:
    lab = TLSServerTestCA()
    own, renewed = lab.issue_leaf(), lab.issue_leaf()
    member = lab.make_client_tls_context(paths.home, lab.issue_leaf("nas"))
    write_membership_file(paths, lab.root_pem)
    with StubBroker(paths, {WhoAmI: active_member_whoami_reply}) as broker:
        process = start_gateway()
        waiting = "waiting for certificate"
        eventually(
            lambda: any(beat.state == waiting for beat in broker.received_requests(WorkerHeartbeat))
        )
        install_live_certificate(paths, own)
        broker.publish_until(
            CertificateChanged(serial=own.serial),
            lambda: find_log_entries_for_event(paths, "listener.opened"),
        )
        assert len(find_log_entries_for_event(paths, "listener.delayed")) == 1
        eventually(lambda: broker.received_requests(WorkerHeartbeat)[-1].state == "ready")
        with open_https_client(free_tcp_port, member) as open_connection:
            assert open_connection.ask("GET", "/v1/whoami").status == 200
            install_live_certificate(paths, renewed)
            broker.publish(CertificateChanged(serial=renewed.serial))
            eventually(lambda: find_log_entries_for_event(paths, "listener.reloaded"))
            assert open_connection.ask("GET", "/v1/whoami").status == 200
            with open_https_client(free_tcp_port, member) as fresh:
                assert fresh.server_certificate_serial == renewed.serial
        process.send_signal(signal.SIGTERM)
        assert process.wait(PATIENCE_S) == Exit.OK
        eventually(lambda: broker.received_requests(Goodbye))


def test_shared_port_keeps_serving_when_one_gateway_is_killed(
    paths: Paths, start_gateway: StartGateway, free_tcp_port: int
) -> None:
    lab = TLSServerTestCA()
    write_membership_file(paths, lab.root_pem)
    install_live_certificate(paths, lab.issue_leaf())
    member = lab.make_client_tls_context(paths.home, lab.issue_leaf("nas"))
    with StubBroker(paths, {WhoAmI: active_member_whoami_reply}) as broker:
        first, second = start_gateway(name="gateway_00"), start_gateway(name="gateway_01")
        for name in ("gateway_00", "gateway_01"):
            eventually(lambda name=name: find_log_entries_for_event(paths, "listener.opened", name))  # type: ignore[misc]  # mypy cannot infer this lambda
        both = {"gateway_00", "gateway_01"}
        eventually(
            lambda: {ready.instance for ready in broker.received_requests(RegisterWorker)} == both
        )
        first.kill()
        first.wait(PATIENCE_S)
        for _ in range(5):
            with open_https_client(free_tcp_port, member) as client:
                assert client.ask("GET", "/v1/whoami").status == 200
        second.send_signal(signal.SIGTERM)
        assert second.wait(PATIENCE_S) == Exit.OK


def test_port_in_use_is_logged_and_retried(
    paths: Paths, start_gateway: StartGateway, free_tcp_port: int
) -> None:
    lab = TLSServerTestCA()
    write_membership_file(paths, lab.root_pem)
    install_live_certificate(paths, lab.issue_leaf())
    with StubBroker(paths):
        with socket.create_server(("127.0.0.1", free_tcp_port)):
            start_gateway()
            delayed = eventually(lambda: find_log_entries_for_event(paths, "listener.delayed"))
            assert f"127.0.0.1:{free_tcp_port}" in str(delayed[0]["reason"])
        eventually(lambda: find_log_entries_for_event(paths, "listener.opened"))


def test_in_flight_request_completes_after_sigterm(
    paths: Paths, start_gateway: StartGateway, free_tcp_port: int
) -> None:
    """Shutdown is graceful."""
    lab = TLSServerTestCA()
    write_membership_file(paths, lab.root_pem)
    install_live_certificate(paths, lab.issue_leaf())
    started: list[subprocess.Popen[bytes]] = []

    def send_sigterm_then_reply(request: WhoAmI) -> WhoAmIAnswer:
        started[0].send_signal(signal.SIGTERM)
        eventually(lambda: find_log_entries_for_event(paths, "process.stopping"))
        return active_member_whoami_reply(request)

    with StubBroker(paths, {WhoAmI: send_sigterm_then_reply}):
        started.append(start_gateway())
        eventually(lambda: find_log_entries_for_event(paths, "listener.opened"))
        with open_https_client(
            free_tcp_port, lab.make_client_tls_context(paths.home, lab.issue_leaf("nas"))
        ) as client:
            assert client.ask("GET", "/v1/whoami").status == 200
        assert started[0].wait(PATIENCE_S) == Exit.OK


def test_once_flag_logs_what_is_missing_and_exits(
    paths: Paths, start_gateway: StartGateway
) -> None:
    process = start_gateway("--once")
    assert process.wait(15) == Exit.OK
    assert (
        find_log_entries_for_event(paths, "listener.delayed")[0]["reason"] == WAITING_FOR_MEMBERSHIP
    )


def test_malformed_listen_address_exits_with_settings_error(
    paths: Paths, start_gateway: StartGateway
) -> None:
    paths.settings.write_text('[listen]\nmesh = "everywhere"\n')
    process = start_gateway()
    assert process.wait(15) == Exit.SETTINGS
    assert "host:port" in (paths.log / "gateway.log").read_text()
