"""Tests for shutdown during a hook: it gets a grace period, is killed and reruns on restart."""

import threading
from pathlib import Path

import pytest

from broker.cli.node import hook_runs
from broker.common.clock import boottime_ms
from broker.common.runtime.paths import Paths
from broker.common.settings.sections import Settings
from tests.support.polling import FOREVER_MS, eventually
from tests.support.workers.hook_helpers import is_process_running, write_executable_shell_script
from tests.support.workers.small_ca import SmallCA
from tests.workers.renewal.deployment_helpers import (
    StopOnFileWaiter,
    deploy_new_certificate,
    make_certificate_deployer,
    make_deployer_stopped_by_file,
    read_live_version_name,
    replace_hooks_with_shell_command,
)
from workers.renewal.hook import (
    SHUTDOWN_GRACE_MS,
    HookCommand,
    run_hook_process,
)
from workers.renewal.probe import ServedCertificate, TLSPortProber
from workers.shared.peers.threaded_calls import WorkerShuttingDownError

SIGTERM_IGNORING_SCRIPT = "trap '' TERM; echo $$ > {pid}; echo begun; while :; do sleep 1; done"


@pytest.fixture(scope="module")
def ca() -> SmallCA:
    return SmallCA()


@pytest.mark.long
def test_hook_that_ignores_shutdown_is_killed_after_the_grace_period(tmp_path: Path) -> None:
    """The run counts as interrupted, not as timed out."""
    pid = tmp_path / "pid"
    command = HookCommand(
        "slow",
        (write_executable_shell_script(tmp_path, SIGTERM_IGNORING_SCRIPT.format(pid=pid)),),
        FOREVER_MS,
    )
    began_ms = boottime_ms()
    result = run_hook_process(command, {}, StopOnFileWaiter(pid))
    assert (result.cut_short, result.timed_out, result.exit) == (True, False, -9)
    assert boottime_ms() - began_ms >= SHUTDOWN_GRACE_MS
    assert result.output == "begun\n"
    eventually(lambda: not is_process_running(int(pid.read_text())))


def test_hook_that_finishes_within_the_grace_period_is_not_interrupted(tmp_path: Path) -> None:
    pid = tmp_path / "pid"
    command = HookCommand(
        "quick",
        (write_executable_shell_script(tmp_path, f"touch {pid}; sleep 0.3; echo done"),),
        60_000,
    )
    result = run_hook_process(command, {}, StopOnFileWaiter(pid))
    assert (result.cut_short, result.exit, result.output) == (False, 0, "done\n")


@pytest.mark.long
def test_hook_timeout_still_applies_during_shutdown(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("workers.renewal.hook.SHUTDOWN_GRACE_MS", FOREVER_MS)
    pid = tmp_path / "pid"
    command = HookCommand(
        "slow",
        (write_executable_shell_script(tmp_path, SIGTERM_IGNORING_SCRIPT.format(pid=pid)),),
        200,
    )
    result = run_hook_process(command, {}, StopOnFileWaiter(pid))
    assert (result.cut_short, result.timed_out) == (False, True)


@pytest.mark.long
def test_deployment_interrupted_by_shutdown_is_resumed_by_the_next_worker(
    paths: Paths, settings: Settings, ca: SmallCA, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The hooks run again, and nothing is rolled back."""
    monkeypatch.setattr("workers.renewal.hook.SHUTDOWN_GRACE_MS", 0)
    deploy_new_certificate(make_certificate_deployer(paths, settings), ca)
    began = paths.home / "began"
    replace_hooks_with_shell_command(
        paths, "trap '' TERM; touch began; test -e mended || while :; do sleep 1; done"
    )
    with pytest.raises(WorkerShuttingDownError):
        deploy_new_certificate(make_deployer_stopped_by_file(paths, settings, began), ca)
    assert hook_runs.read_runs(paths)[-1].cut_short
    restarted = make_certificate_deployer(paths, settings)
    assert read_live_version_name(restarted) == "v0002"
    earlier = restarted.store.version("v0001")
    assert earlier is not None
    assert restarted.build_deployment_report().serial == earlier.serial

    (paths.home / "mended").touch()
    restarted.resume_interrupted_deployment()
    assert not hook_runs.read_runs(paths)[-1].failed
    assert read_live_version_name(restarted) == "v0002"
    now_live = restarted.store.load_live_certificate()
    assert now_live is not None
    assert (
        restarted.build_deployment_report().serial,
        restarted.build_deployment_report().state,
    ) == (
        now_live.serial,
        "installed",
    )


def test_no_hook_starts_after_shutdown_is_requested(
    paths: Paths, settings: Settings, ca: SmallCA
) -> None:
    asked = paths.home / "asked"
    asked.touch()
    replace_hooks_with_shell_command(paths, "touch began")
    with pytest.raises(WorkerShuttingDownError):
        deploy_new_certificate(make_deployer_stopped_by_file(paths, settings, asked), ca)
    assert not (paths.home / "began").exists()
    make_certificate_deployer(paths, settings).resume_interrupted_deployment()
    assert (paths.home / "began").exists()


@pytest.mark.long
def test_rollback_hooks_interrupted_by_shutdown_run_again_on_restart(
    paths: Paths, settings: Settings, ca: SmallCA, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("workers.renewal.hook.SHUTDOWN_GRACE_MS", 0)
    deploy_new_certificate(make_certificate_deployer(paths, settings), ca)
    again = paths.home / "again"
    replace_hooks_with_shell_command(
        paths,
        "test -e mended && touch settled && exit 0; "
        f"test $(readlink $CERTMESH_LIVE_DIR) = v0001 || exit 1; touch {again}; sleep 600",
    )
    with pytest.raises(WorkerShuttingDownError):
        deploy_new_certificate(make_deployer_stopped_by_file(paths, settings, again), ca)
    restarted = make_certificate_deployer(paths, settings)
    assert read_live_version_name(restarted) == "v0001"
    (paths.home / "mended").touch()
    restarted.resume_interrupted_deployment()
    assert (paths.home / "settled").exists()


def test_shutdown_interrupts_probing_a_port_that_serves_the_old_certificate(tmp_path: Path) -> None:
    asked = tmp_path / "asked"
    prober = TLSPortProber(
        StopOnFileWaiter(asked), probe_function=lambda *_: ServedCertificate("other")
    )
    timer = threading.Timer(0.2, asked.touch)
    timer.start()
    with pytest.raises(WorkerShuttingDownError):
        prober.poll(lambda: prober.probe_target("127.0.0.1:1", "1", ""), prober.start_deadline_ms())
    timer.join()
