"""Tests for the lock that picks which renewal worker checks the node's own certificate."""

from pathlib import Path
from typing import cast

import msgspec
import pytest

from broker.common.runtime.paths import Paths
from broker.common.settings.sections import Settings
from broker.common.units import UnixSeconds
from broker.wire.base import Ack, Request
from broker.wire.node import NodeView
from broker.wire.processes.work import LeaseWork, LeaseWorkReply
from tests.support.cli.sample_views import membership
from tests.support.stub_broker import make_unenrolled_node_view
from workers.renewal.certificate_monitor_lock import CertificateMonitorLock
from workers.renewal.loop import RenewalLoop
from workers.shared.loop import WorkerContext


class FakeWorkerContext:
    """A fake worker context whose broker reports the given certificate expiry, or none."""

    def __init__(self, expires_at: int | None) -> None:
        self.expires_at = expires_at

    def node(self) -> NodeView:
        until = None if self.expires_at is None else UnixSeconds(self.expires_at)
        return make_unenrolled_node_view(expires_at=until)


def test_only_the_worker_holding_the_lock_checks_the_nodes_certificate(tmp_path: Path) -> None:
    context = cast("WorkerContext", FakeWorkerContext(2_000_000_000))
    first, second = CertificateMonitorLock(tmp_path), CertificateMonitorLock(tmp_path)
    assert [first.should_check_certificate(context), second.should_check_certificate(context)] == [
        True,
        False,
    ]
    assert [first.should_check_certificate(context), second.should_check_certificate(context)] == [
        True,
        False,
    ]
    first.close()
    assert second.should_check_certificate(context)
    second.close()


def test_another_worker_checks_the_certificate_if_the_lock_holder_never_reports_it(
    tmp_path: Path,
) -> None:
    """A hung lock holder must not leave a restarted broker without the node's certificate."""
    broker = FakeWorkerContext(None)
    hanging, other = CertificateMonitorLock(tmp_path), CertificateMonitorLock(tmp_path)
    assert hanging.should_check_certificate(cast("WorkerContext", broker))
    assert [other.should_check_certificate(cast("WorkerContext", broker)) for _ in range(2)] == [
        False,
        True,
    ]
    broker.expires_at = 2_000_000_000
    assert not other.should_check_certificate(cast("WorkerContext", broker))
    hanging.close()


def test_every_worker_checks_the_certificate_if_its_directory_is_missing(tmp_path: Path) -> None:
    assert CertificateMonitorLock(tmp_path / "certs").should_check_certificate(
        cast("WorkerContext", FakeWorkerContext(None))
    )


class RecordingWorkerContext(FakeWorkerContext):
    """A fake worker context that records the order of its calls."""

    def __init__(self) -> None:
        super().__init__(2_000_000_000)
        self.settings = Settings()
        self.used: list[str] = []

    def wait(self, _ms: int) -> None:
        """Record the call without waiting."""
        self.used.append("wait")

    def ask(self, request: Request, _kind: type) -> object:
        """Record the request type and reply that there is no work."""
        self.used.append(type(request).__name__)
        return LeaseWorkReply(None, 60_000) if isinstance(request, LeaseWork) else Ack()

    def stopping(self) -> bool:
        return False


def test_worker_without_the_lock_waits_before_requesting_work(paths: Paths) -> None:
    """The worker with the lock should get the job, since it has loaded the X.509 modules."""
    paths.certificates.mkdir(parents=True)
    paths.membership.write_bytes(msgspec.json.encode(membership()))
    owner, recorder = CertificateMonitorLock(paths.certificates), RecordingWorkerContext()
    assert owner.should_check_certificate(cast("WorkerContext", recorder))
    RenewalLoop(recorder.settings, paths).run_iteration(cast("WorkerContext", recorder))
    assert recorder.used == ["wait", "LeaseWork"]
    owner.close()


@pytest.mark.parametrize(("role", "expected_ms"), [("member", 5_000), ("primary", 30_000)])
def test_worker_on_a_member_stays_ready_to_take_over_the_lock(
    paths: Paths, monkeypatch: pytest.MonkeyPatch, role: str, expected_ms: int
) -> None:
    """A member stops its second worker right after starting, even if that one holds the lock."""
    paths.certificates.mkdir(parents=True)
    paths.membership.write_bytes(msgspec.json.encode(membership()))
    owner, recorder = CertificateMonitorLock(paths.certificates), RecordingWorkerContext()
    monkeypatch.setattr(
        recorder, "node", lambda: make_unenrolled_node_view(role=role, expires_at=1)
    )
    assert owner.try_acquire_or_keep_lock()
    result = RenewalLoop(recorder.settings, paths).run_iteration(cast("WorkerContext", recorder))
    assert result.next_in_ms == expected_ms
    owner.close()
