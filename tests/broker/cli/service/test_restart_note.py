"""A broker finds the restart note when it is being restarted, and at no other stop."""

import runpy
import sys
from functools import partial
from itertools import count

import pytest

from broker.cli.commands import up
from broker.cli.context import CLIContext
from broker.cli.node.readiness import NodeReadiness
from broker.cli.node.supervisor import SupervisedProgram, Supervisor
from broker.cli.service import control, startup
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
    monkeypatch.delitem(sys.modules, "broker.cli.service.upgrade", raising=False)
    runpy.run_module("broker.cli.service.upgrade", run_name="__main__")
    assert restart_note.take(ctx.paths)
    assert not restart_note.take(ctx.paths)


def wait_after_upgrade(ctx, monkeypatch, capsys) -> str:
    """Run the package's last step, and return what it prints."""
    monkeypatch.setattr("broker.cli.context.SYSTEM_HOME", ctx.home)
    monkeypatch.setattr(sys, "argv", ["upgrade", "--wait"])
    monkeypatch.delitem(sys.modules, "broker.cli.service.upgrade", raising=False)
    runpy.run_module("broker.cli.service.upgrade", run_name="__main__")
    return capsys.readouterr().err


@pytest.mark.parametrize("is_locked", [False, True])
def test_package_upgrade_waits_until_the_node_is_back(ctx, monkeypatch, capsys, is_locked):
    states = [NodeReadiness("supervisord"), NodeReadiness("", 9, is_locked)]
    monkeypatch.setattr(startup, "check_readiness", lambda *_: states.pop(0))
    printed = wait_after_upgrade(ctx, monkeypatch, capsys)
    assert (states, restart_note.take(ctx.paths)) == ([], False)
    assert "ca unlock" in printed if is_locked else not printed


@pytest.mark.parametrize("state", ["FATAL", "BACKOFF"])
def test_package_upgrade_says_why_the_node_does_not_start(ctx, monkeypatch, capsys, state):
    log = ctx.home / "broker.log"
    log.write_text("No space left on device\n")
    broker = SupervisedProgram("broker", "broker", state, 0, 1, "", log)
    monkeypatch.setattr(Supervisor, "list_programs", lambda _: (broker,))
    monkeypatch.setattr(startup, "boottime_ms", partial(next, count(0, 15_000)))
    printed = wait_after_upgrade(ctx, monkeypatch, capsys)
    assert "No space left on device" in printed
    assert "certmesh up" in printed


def test_package_upgrade_names_invalid_settings(ctx, monkeypatch, capsys):
    ctx.settings_file.write_text("[node]\nshade = 1\n")
    assert "shade" in wait_after_upgrade(ctx, monkeypatch, capsys)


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
