"""A quiet node checks its files every five seconds, but asks the broker for work less often."""

from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from broker.common.clock import boottime_ms
from broker.common.errors import StorageError
from broker.wire.hosts.renewal import ReportOwnCertificate
from broker.wire.ids import Service
from broker.wire.processes.work import LeaseWork
from tests.support.mesh.in_process_mesh import install_fake_clock
from tests.support.workers.small_ca import SmallCA
from tests.support.workers.worker_loop_helpers import open_worker_context
from tests.workers.renewal.renewal_loop_helpers import WorkQueueBroker, write_membership_file
from workers.renewal.job import LocalRenewalRunner
from workers.renewal.loop import RenewalLoop
from workers.shared import ssh_krls
from workers.shared.certificates.store import CertificateStore


class QuietWorker:
    def __init__(self, loop, ctx, broker, clock):
        self.loop, self.ctx, self.broker, self.clock = loop, ctx, broker, clock

    def iterate(self, count):
        """Return for each iteration whether it reported to the broker and asked for work."""
        polls = []
        for _ in range(count):
            self.broker.calls.clear()
            self.clock.advance(self.loop.run_iteration(self.ctx).next_in_ms)
            polls.append(bool(self.broker.received_requests(LeaseWork)))
            assert bool(self.broker.received_requests(ReportOwnCertificate)) == polls[-1]
        return polls


@pytest.fixture
def worker(settings, paths):
    """A renewal worker that has been idle for a minute, and has just polled."""
    ca, store = SmallCA(), CertificateStore(paths.certificates, "nas")
    store.install(ca.sign_csr(store.prepare_csr(), "nas"), ca.issuing, ca.root)
    write_membership_file(paths, ca)
    with (
        WorkQueueBroker(paths, ca) as broker,
        install_fake_clock() as clock,
        open_worker_context(paths, settings, Service.RENEWAL) as ctx,
    ):
        broker.next_in_ms = 60_000
        worker = QuietWorker(RenewalLoop(settings, paths), ctx, broker, clock)
        assert worker.iterate(12) == [True] * 12
        yield worker


def test_quiet_worker_polls_every_fourth_iteration(worker):
    assert worker.iterate(8) == [False, False, False, True] * 2


def test_quiet_worker_polls_when_the_broker_expects_work(worker):
    worker.broker.next_in_ms = 10_000
    assert worker.iterate(6) == [False, False, False, True, False, True]


def test_event_ends_the_quiet_period(worker):
    worker.ctx.woken_ms = boottime_ms()
    assert worker.iterate(2) == [True, True]


def test_new_crl_is_reported_at_once(worker, paths):
    paths.trust.mkdir(exist_ok=True)
    (paths.trust / "crl.pem").write_text("new")
    assert worker.iterate(2) == [True, False]


def test_removed_service_is_reported_at_once(worker, paths):
    config = paths.certificates / "_services/web.json"
    config.parent.mkdir()
    config.write_text("corrupt")
    worker.iterate(2)
    config.unlink()
    assert worker.iterate(2) == [True, False]


def test_damaged_certificate_is_reported_at_once(worker, paths):
    (paths.certificates / "nas/live/key.pem").write_text("damaged")
    assert worker.iterate(1) == [True]


@pytest.mark.parametrize("broken", range(3))
def test_error_with_one_kind_of_certificate_holds_up_no_other(worker, monkeypatch, broken):
    names = ("repair_and_report_certificates", "update_krls_and_renew_ssh_certificate")
    turns = {name: Mock(return_value=0) for name in (*names, "check_ports", "maintain_services")}
    list(turns.values())[broken].side_effect = PermissionError()
    for name, turn in turns.items():
        monkeypatch.setattr(LocalRenewalRunner, name, turn)
    monkeypatch.setattr(ssh_krls, "update_krls_if_permitted", Mock())
    settings = worker.ctx.settings
    worker.ctx.settings = replace(settings, ssh=replace(settings.ssh, enabled=True))
    with pytest.raises(StorageError):
        worker.loop.run_iteration(worker.ctx)
    assert all(turn.called for turn in turns.values())
