"""A broker finds the restart note when it is being restarted, and at no other stop."""

import runpy
import socket
import sys
import threading

import pytest

from broker.cli.commands import up
from broker.cli.context import CLIContext
from broker.cli.service import control
from broker.common.clock import boottime_ms
from broker.common.errors import InternalError
from broker.common.runtime import restart_note


@pytest.fixture
def ctx(tmp_path_factory: pytest.TempPathFactory) -> CLIContext:
    home = tmp_path_factory.mktemp("n")
    (home / "elsewhere").mkdir()
    (home / "certmesh.toml").write_text(f'[node]\nrun_dir = "{home}/elsewhere"\n')
    return CLIContext(home_option=str(home))


def test_package_upgrade_leaves_a_note_that_counts_once(
    ctx: CLIContext, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("broker.cli.context.SYSTEM_HOME", ctx.home)
    runpy.run_module("broker.cli.service.upgrade", run_name="__main__")
    assert restart_note.take(ctx.paths)
    assert not restart_note.take(ctx.paths)


def test_package_upgrade_waits_until_the_node_is_back(
    ctx: CLIContext, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("broker.cli.context.SYSTEM_HOME", ctx.home)
    monkeypatch.setattr(sys, "argv", ["upgrade", "--wait"])
    ctx.paths.api_socket.parent.mkdir(parents=True, exist_ok=True)
    with socket.socket(socket.AF_UNIX) as console:
        console.bind(str(ctx.paths.api_socket))
        threading.Timer(0.3, console.listen).start()
        runpy.run_module("broker.cli.service.upgrade", run_name="__main__")
        console.setblocking(False)
        console.accept()[0].close()
    assert not restart_note.take(ctx.paths)


def test_old_note_is_ignored(ctx: CLIContext, monkeypatch: pytest.MonkeyPatch) -> None:
    restart_note.write(ctx.paths)
    later_ms = boottime_ms() + restart_note.LIFETIME_MS + 1
    monkeypatch.setattr(restart_note, "boottime_ms", lambda: later_ms)
    assert not restart_note.take(ctx.paths)


def test_note_of_another_boot_is_ignored(ctx: CLIContext, monkeypatch: pytest.MonkeyPatch) -> None:
    restart_note.write(ctx.paths)
    monkeypatch.setattr(restart_note, "boot_id", lambda: "another")
    assert not restart_note.take(ctx.paths)


@pytest.mark.parametrize("content", [b"", b"\xff", b"a b c"])
def test_damaged_note_is_ignored(ctx: CLIContext, content: bytes) -> None:
    ctx.paths.restart_note.write_bytes(content)
    assert not restart_note.take(ctx.paths)


def test_only_a_restart_stops_with_a_note(ctx: CLIContext, monkeypatch: pytest.MonkeyPatch) -> None:
    found: list[bool] = []

    def stop(_: CLIContext) -> bool:
        found.append(restart_note.take(ctx.paths))
        return True

    monkeypatch.setattr(control, "stop_with_systemd", stop)
    up.stop_for_restart(ctx)
    restart_note.write(ctx.paths)
    up.stop_node(ctx)
    assert found == [True, False]


def test_failed_restart_leaves_no_note(ctx: CLIContext, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(_: CLIContext) -> bool:
        raise InternalError("systemctl failed")

    monkeypatch.setattr(control, "stop_with_systemd", fail)
    with pytest.raises(InternalError):
        up.stop_for_restart(ctx)
    assert not restart_note.take(ctx.paths)
