"""Tests that on a full disk, hooks run exactly once and the renewal worker survives."""

import resource
from collections.abc import Iterator
from contextlib import contextmanager
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from broker.common.errors import StorageError
from broker.common.runtime.paths import Paths
from broker.common.settings.loading import load_settings
from broker.wire.ids import Service
from tests.support.workers.hook_helpers import add_shell_hook
from tests.support.workers.small_ca import SmallCA
from tests.support.workers.worker_loop_helpers import open_worker_context
from tests.workers.renewal.renewal_loop_helpers import WorkQueueBroker, write_membership_file
from workers.renewal.loop import RenewalLoop
from workers.shared.certificates.store import CertificateStore


@contextmanager
def simulate_full_disk() -> Iterator[None]:
    """Make every file write in this process fail, by setting RLIMIT_FSIZE to zero."""
    soft, hard = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (0, hard))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, (soft, hard))


def test_resuming_a_deployment_on_a_full_disk_runs_hooks_only_once(paths: Paths) -> None:
    """A crash would restart the worker and reload the service in a loop."""
    ca = SmallCA()
    store = CertificateStore(paths.certificates, "nas")
    store.install(ca.sign_csr(store.prepare_csr(), "nas"), ca.issuing, ca.root)
    write_membership_file(paths, ca)
    for number in (1, 2):
        marker = f"{paths.home}/ran-{number}"
        add_shell_hook(paths, f"mkdir {marker} || mkdir {marker}-again", name=f"hook-{number}")
    settings = load_settings(paths.settings)
    with (
        WorkQueueBroker(paths, ca),
        open_worker_context(paths, settings, Service.RENEWAL) as context,
    ):
        loop = RenewalLoop(settings, paths)
        with simulate_full_disk():
            loop.run_iteration(context)
        assert sorted(path.name for path in paths.home.glob("ran-*")) == ["ran-1", "ran-2"]
        loop.run_iteration(context)
    assert sorted(path.name for path in paths.home.glob("ran-*")) == ["ran-1", "ran-2"]


def test_ssh_revocation_lists_are_repaired_even_if_the_iteration_fails(
    paths: Paths, monkeypatch: pytest.MonkeyPatch
) -> None:
    ca, update_krls = SmallCA(), Mock()
    write_membership_file(paths, ca)
    monkeypatch.setattr("workers.shared.ssh_krls.update_krls_if_permitted", update_krls)
    settings = load_settings(paths.settings)
    settings = replace(settings, ssh=replace(settings.ssh, enabled=True))
    with (
        WorkQueueBroker(paths, ca),
        open_worker_context(paths, settings, Service.RENEWAL) as context,
        pytest.raises(StorageError),
    ):
        RenewalLoop(settings, paths, Mock(side_effect=OSError("disk full"))).run_iteration(context)
    update_krls.assert_called_once()
