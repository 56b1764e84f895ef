"""The broker as a real process: signals, the lock file, SIGKILL and slow key derivation."""

import contextlib
import os
import secrets
import signal
import subprocess
import sys
import threading
from collections.abc import Callable
from pathlib import Path

import pytest

from broker.client.channel import WaitingForLedgerError
from broker.client.sync_client import BrokerClient
from broker.common.errors import BadPassphraseError, DeadlineError, ThrottledError
from broker.server.ledger.ledger import Ledger
from broker.server.ledger.postgres.dsn import START_HINT
from broker.wire.authority.ca import CAInfoView, LockAuthority, UnlockAuthority
from broker.wire.hosts.enrollment import (
    CreateInvite,
    EnrollmentView,
    InviteView,
    SetTOTPEnrollmentOpen,
)
from broker.wire.ids import Service
from broker.wire.node import GetNode, NodeView
from broker.wire.reasons import Reason
from tests.support.mesh.broker_process import create_stopped_mesh, run_broker_process, spawn_broker
from tests.support.mesh.in_process_broker import PASSPHRASE, InProcessBroker
from tests.support.polling import PATIENCE_MS, PATIENCE_S, eventually

pytestmark = pytest.mark.long

SLOW_KDF = {"kdf_memory": 67_108_864, "kdf_passes": 6}


def make_console_broker_client(broker: InProcessBroker, instance: str = "console") -> BrokerClient:
    """Return a broker client that identifies as the console."""
    return BrokerClient(broker.paths, Service.CONSOLE, instance)


@pytest.mark.smoke
def test_broker_exits_with_status_zero_on_sigterm(home: Path) -> None:
    broker = create_stopped_mesh(home)
    with run_broker_process(broker) as process, make_console_broker_client(broker) as console:
        assert console.ask(GetNode(), NodeView, timeout_ms=PATIENCE_MS).role == "primary"
        process.send_signal(signal.SIGTERM)
        assert process.wait(PATIENCE_S) == 0


def test_second_broker_names_lock_holder_and_exits_75(home: Path) -> None:
    """The first broker keeps its sockets and clients."""
    broker = create_stopped_mesh(home)
    with run_broker_process(broker) as first, make_console_broker_client(broker) as console:
        console.ask(GetNode(), NodeView, timeout_ms=PATIENCE_MS)
        second = spawn_broker(broker)
        _, stderr = second.communicate(timeout=20)
        assert second.returncode == 75
        assert f"pid {first.pid}".encode() in stderr
        assert console.ask(GetNode(), NodeView).role == "primary"


def test_acknowledged_writes_survive_sigkill(home: Path) -> None:
    """Every acknowledged invite is in the ledger after each kill."""
    broker, acknowledged = create_stopped_mesh(home), set[str]()
    for _ in range(3):
        with run_broker_process(broker) as process, make_console_broker_client(broker) as console:
            first = CreateInvite(secrets.token_hex(32), "nas", (), 60, "root")
            console.ask(first, InviteView, timeout_ms=PATIENCE_MS)
            acknowledged.add(first.secret_hash)
            killer = threading.Timer(0.15, process.kill)
            killer.start()
            while process.poll() is None:
                digest = secrets.token_hex(32)
                with contextlib.suppress(Exception):
                    wanted = CreateInvite(digest, "nas", (), 60, "root")
                    console.ask(wanted, InviteView, timeout_ms=300)
                    acknowledged.add(digest)
            killer.join()
        ledger = Ledger.open(broker.paths.ledger, node="atlas")
        assert ledger.verify_chain()[2] is None
        assert ledger.find_corrupt_derived_tables() == ()
        lost = [digest for digest in acknowledged if ledger.invite(digest) is None]
        ledger.close()
        assert lost == []


def test_request_is_applied_once_by_restarted_broker(home: Path) -> None:
    """The client resends the same request ID, so the caller sees only a delay."""
    broker = create_stopped_mesh(home)
    with run_broker_process(broker) as first, make_console_broker_client(broker) as console:
        console.ask(GetNode(), NodeView, timeout_ms=PATIENCE_MS)
        first.kill()
        first.wait()
        with run_broker_process(broker):
            view = console.ask(
                SetTOTPEnrollmentOpen(open=False, operator="root"),
                EnrollmentView,
                timeout_ms=15_000,
            )
    assert view.open is False
    ledger = Ledger.open(broker.paths.ledger, node="atlas")
    events = [row.event for row in ledger.list_audit_rows(0, 100)]
    ledger.close()
    assert events.count("enrollment.closed") == 1


@pytest.mark.long
def test_key_derivation_does_not_block_other_requests(home: Path) -> None:
    broker = create_stopped_mesh(home, **SLOW_KDF)
    with (
        run_broker_process(broker),
        make_console_broker_client(broker) as console,
        make_console_broker_client(broker, "other") as other,
    ):
        console.ask(LockAuthority("root"), CAInfoView, timeout_ms=PATIENCE_MS)
        answered = BackgroundCall(
            lambda: console.ask(
                UnlockAuthority(PASSPHRASE.encode(), "root"), CAInfoView, timeout_ms=30_000
            )
        )
        counted = 0
        while answered.is_running():
            assert other.ask(GetNode(), NodeView).host == "atlas"
            counted += 1
        assert answered.wait_for_result().state == "unlocked"
        assert counted > 20


def test_wrong_passphrase_is_rejected_and_sixth_attempt_is_throttled(home: Path) -> None:
    """The CA key stays locked after wrong passphrases and throttling."""
    broker = create_stopped_mesh(home)
    with run_broker_process(broker), make_console_broker_client(broker) as console:
        console.ask(LockAuthority("root"), CAInfoView, timeout_ms=PATIENCE_MS)
        wrong = UnlockAuthority(b"not this one", "root")
        for _ in range(5):
            with pytest.raises(BadPassphraseError):
                console.ask(wrong, CAInfoView, timeout_ms=PATIENCE_MS)
        with pytest.raises(ThrottledError):
            console.ask(wrong, CAInfoView)
        assert console.ask(GetNode(), NodeView).ca == "locked"


def test_unlocked_ca_still_verifies_passphrase_and_throttles_per_operator(home: Path) -> None:
    broker = create_stopped_mesh(home)
    with run_broker_process(broker), make_console_broker_client(broker) as console:
        assert console.ask(GetNode(), NodeView, timeout_ms=PATIENCE_MS).ca == "unlocked"
        wrong = UnlockAuthority(b"not this one", "ann")
        for _ in range(5):
            with pytest.raises(BadPassphraseError):
                console.ask(wrong, CAInfoView, timeout_ms=PATIENCE_MS)
        with pytest.raises(ThrottledError):
            console.ask(wrong, CAInfoView)
        right = UnlockAuthority(PASSPHRASE.encode(), "bob")
        assert console.ask(right, CAInfoView, timeout_ms=PATIENCE_MS).state == "unlocked"


def test_unlock_throttling_survives_graceful_restart(home: Path) -> None:
    broker = create_stopped_mesh(home)
    wrong = UnlockAuthority(b"not this one", "root")
    with run_broker_process(broker) as process, make_console_broker_client(broker) as console:
        console.ask(LockAuthority("root"), CAInfoView, timeout_ms=PATIENCE_MS)
        for _ in range(5):
            with pytest.raises(BadPassphraseError):
                console.ask(wrong, CAInfoView, timeout_ms=PATIENCE_MS)
        process.send_signal(signal.SIGTERM)
        assert process.wait(PATIENCE_S) == 0
    with run_broker_process(broker), make_console_broker_client(broker) as console:
        console.ask(LockAuthority("root"), CAInfoView, timeout_ms=PATIENCE_MS)
        with pytest.raises(ThrottledError):
            console.ask(wrong, CAInfoView)


def test_request_to_stopped_broker_process_times_out(home: Path) -> None:
    """After SIGSTOP the kernel still accepts data, so only a reply proves liveness."""
    broker = create_stopped_mesh(home)
    with run_broker_process(broker) as process, make_console_broker_client(broker) as console:
        console.ask(GetNode(), NodeView, timeout_ms=PATIENCE_MS)
        process.send_signal(signal.SIGSTOP)
        with pytest.raises(DeadlineError):
            console.ask(GetNode(), NodeView, timeout_ms=700)
        process.send_signal(signal.SIGCONT)
        assert eventually(lambda: console.ask(GetNode(), NodeView).host) == "atlas"


def test_broker_without_settings_file_suggests_init_and_exits_78(home: Path) -> None:
    command = [sys.executable, "-m", "broker", str(home / "nowhere" / "certmesh.toml")]
    done = subprocess.run([*command, "--foreground"], capture_output=True, check=False, timeout=20)
    assert done.returncode == 78
    assert b"certmesh init" in done.stderr


def test_corrupt_ledger_stops_broker_and_is_left_untouched(home: Path) -> None:
    """An unreadable ledger must not be treated as an uninitialized node."""
    broker = create_stopped_mesh(home)
    raw = bytearray(broker.paths.ledger.read_bytes())
    raw[0:16] = b"not a database!!"
    broker.paths.ledger.write_bytes(raw)
    done = spawn_broker(broker)
    _, stderr = done.communicate(timeout=20)
    assert done.returncode == 1
    assert str(broker.paths.ledger).encode() in stderr
    assert os.path.getsize(broker.paths.ledger) == len(raw)  # noqa: PTH202 (unchanged, not recreated)


class BackgroundCall:
    """Run one call in a thread and keep its result or exception."""

    def __init__(self, call: Callable[[], CAInfoView]) -> None:
        self._outcome: list[CAInfoView | BaseException] = []
        self._thread = threading.Thread(target=self._call_and_store_outcome, args=(call,))
        self._thread.start()

    def _call_and_store_outcome(self, call: Callable[[], CAInfoView]) -> None:
        try:
            self._outcome.append(call())
        except BaseException as error:  # noqa: BLE001 (re-raised by value)
            self._outcome.append(error)

    def is_running(self) -> bool:
        """Return whether the call is still running."""
        return self._thread.is_alive()

    def wait_for_result(self) -> CAInfoView:
        """Wait for the call, then return its result or raise its exception."""
        self._thread.join(PATIENCE_S)
        (outcome,) = self._outcome
        if isinstance(outcome, BaseException):
            raise outcome
        return outcome


def test_client_reports_that_broker_is_waiting_for_database(home: Path) -> None:
    """A broker waiting for PostgreSQL must not be reported as stopped.

    A hint to start the broker would be wrong.
    """
    pytest.importorskip("psycopg", reason="the extra certmesh-lan[postgres] is not installed")
    broker = create_stopped_mesh(home)
    broker.paths.ledger.unlink()
    unreachable_database = f'[broker]\ndatabase = "postgresql://certmesh@/certmesh?host={home}"\n'
    broker.paths.settings.write_text(broker.paths.settings.read_text() + unreachable_database)
    with run_broker_process(broker) as process, make_console_broker_client(broker) as console:
        with pytest.raises(WaitingForLedgerError, match="connection to server") as caught:
            console.ask(GetNode(), NodeView, timeout_ms=int(PATIENCE_S * 1000))
        assert caught.value.reason == Reason.LEDGER_AWAITED
        assert START_HINT in caught.value.hint
        process.send_signal(signal.SIGTERM)
        assert process.wait(PATIENCE_S) == 0
    assert not list(broker.paths.broker_runtime_dir.glob("scratch*"))
