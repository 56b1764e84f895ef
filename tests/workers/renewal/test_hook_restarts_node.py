"""Tests that a hook that restarts the node runs for each certificate without looping forever."""

from pathlib import Path

import pytest
from msgspec.structs import replace

from broker.common.runtime.log_events import EventName
from broker.common.runtime.paths import Paths
from broker.common.settings.sections import Settings
from tests.support.workers.small_ca import SmallCA
from tests.support.workers.worker_loop_helpers import get_logged_event_fields
from tests.workers.renewal.deployment_helpers import (
    deploy_new_certificate,
    make_certificate_deployer,
    make_deployer_stopped_by_file,
    read_live_version_name,
    replace_hooks_with_shell_command,
)
from workers.renewal.hook_attempts import TRIES_MAX
from workers.shared.peers.threaded_calls import WorkerShuttingDownError

RESTARTING_HOOK = "echo $CERTMESH_SERIAL >> runs; touch down; test -e quick || sleep 60"
"""A hook that, like `systemctl restart`, waits for the node while the node waits for it."""


@pytest.fixture(scope="module")
def ca() -> SmallCA:
    return SmallCA()


def simulate_node_restart(paths: Paths, settings: Settings) -> bool:
    """Simulate a node restart and return whether the node stays up."""
    down = paths.home / "down"
    down.unlink(missing_ok=True)
    deployer = make_deployer_stopped_by_file(paths, settings, down)
    try:
        deployer.resume_interrupted_deployment()
    except WorkerShuttingDownError:
        return False
    return True


def read_serials_seen_by_hook(paths: Paths) -> list[str]:
    """Return the certificate serial of each hook run."""
    return (paths.home / "runs").read_text().split()


def test_hook_that_restarts_the_node_counts_as_done_after_max_attempts(
    paths: Paths,
    settings: Settings,
    ca: SmallCA,
    caplog: pytest.LogCaptureFixture,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("workers.renewal.hook.SHUTDOWN_GRACE_MS", 50)
    deploy_new_certificate(make_certificate_deployer(paths, settings), ca)
    replace_hooks_with_shell_command(paths, RESTARTING_HOOK)
    with pytest.raises(WorkerShuttingDownError):
        deploy_new_certificate(
            make_deployer_stopped_by_file(paths, settings, paths.home / "down"), ca
        )
    starts = 1
    with caplog.at_level("INFO", "certmesh"):
        while not simulate_node_restart(paths, settings):
            starts += 1
            assert starts <= TRIES_MAX
    deployer = make_certificate_deployer(paths, settings)
    assert (read_live_version_name(deployer), deployer.build_deployment_report().state) == (
        "v0002",
        "installed",
    )
    assert (
        read_serials_seen_by_hook(paths) == [deployer.build_deployment_report().serial] * TRIES_MAX
    )
    assert len(get_logged_event_fields(caplog, EventName.HOOK_GIVEN_UP)) == 1
    with pytest.raises(WorkerShuttingDownError):
        deploy_new_certificate(
            make_deployer_stopped_by_file(paths, settings, paths.home / "down"), ca
        )
    assert len(read_serials_seen_by_hook(paths)) == TRIES_MAX + 1, (
        "a new certificate starts a new attempt count"
    )


def test_hook_that_succeeded_before_the_restart_is_not_run_again(
    paths: Paths, settings: Settings, ca: SmallCA
) -> None:
    """`systemctl --no-block restart` exits at once, and the node stops during the probe."""
    deploy_new_certificate(make_certificate_deployer(paths, settings), ca)
    (paths.home / "quick").touch()
    replace_hooks_with_shell_command(paths, RESTARTING_HOOK)
    deployer = make_deployer_stopped_by_file(paths, settings, paths.home / "down")
    deployer.policy = replace(settings.renewal, probe=("tcp://127.0.0.1:1",))
    with pytest.raises(WorkerShuttingDownError):
        deploy_new_certificate(deployer, ca)
    assert simulate_node_restart(paths, settings)
    assert len(read_serials_seen_by_hook(paths)) == 1


@pytest.mark.long
def test_crl_hook_that_restarts_the_node_runs_a_limited_number_of_times_per_crl(
    paths: Paths, settings: Settings, ca: SmallCA, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The event stays queued until its hooks have run, so it could also loop forever."""
    monkeypatch.setattr("workers.renewal.hook.SHUTDOWN_GRACE_MS", 50)
    deploy_new_certificate(make_certificate_deployer(paths, settings), ca)
    paths.trust.mkdir()
    replace_hooks_with_shell_command(paths, RESTARTING_HOOK)
    with paths.settings.open("a") as file:
        file.write('event = ["crl_changed"]\n')
    for number, text in enumerate((b"one", b"two"), start=1):
        (paths.trust / "crl.pem").write_bytes(text)
        while not run_crl_hooks(paths, settings, paths.home / "down"):
            assert len(read_serials_seen_by_hook(paths)) <= number * TRIES_MAX
        assert len(read_serials_seen_by_hook(paths)) == number * TRIES_MAX


def run_crl_hooks(paths: Paths, settings: Settings, down: Path) -> bool:
    """Run the `crl_changed` hooks and return whether they finished without a shutdown."""
    down.unlink(missing_ok=True)
    try:
        make_deployer_stopped_by_file(paths, settings, down).run_hooks_for_event("crl_changed")
    except WorkerShuttingDownError:
        return False
    return True
