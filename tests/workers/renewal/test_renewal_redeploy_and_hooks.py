"""Tests for the renewal worker's redeployments, event hooks and hook dry runs."""

import msgspec
import pytest

from broker.common.runtime.log_events import EventName
from broker.common.runtime.paths import Paths
from broker.wire.base import Ack
from broker.wire.hosts.renewal import (
    RenewWithLease,
    ReportInstalledCertificateBody,
    ReportOwnCertificate,
)
from broker.wire.processes.work import (
    DryRunHook,
    DryRunHookResult,
    InstallResult,
    RenewOwnCertificate,
    RunHooks,
    RunHooksResult,
    WorkFailed,
)
from tests.support.workers.fake_node import FakeNode, Table
from tests.support.workers.hook_helpers import add_shell_hook
from tests.support.workers.small_ca import DAY, DOMAIN, SmallCA, now
from tests.support.workers.worker_loop_helpers import get_logged_event_fields
from tests.workers.renewal.renewal_loop_helpers import (
    WorkQueueBroker,
    read_live_certificate_serial,
    run_one_renewal_iteration,
    write_membership_file,
)
from workers.renewal import job
from workers.renewal.deployment.observer import DeploymentObserver
from workers.renewal.outcomes import EXITED, ProbeResult
from workers.shared.certificates.store import CertificateStore

RENEW_OWN_JOB = RenewOwnCertificate("nas", (f"nas.{DOMAIN}",), via_broker=True, primary=None)


@pytest.fixture(scope="module")
def ca() -> SmallCA:
    return SmallCA()


@pytest.fixture
def certificate_store(paths: Paths, ca: SmallCA) -> CertificateStore:
    """The store of member `nas`: one live certificate, and a hook that fails for the next one."""
    found = CertificateStore(paths.certificates, "nas")
    starts = now() - 25 * DAY  # old enough to be due for renewal
    found.install(ca.sign_csr(found.prepare_csr(), "nas", starts=starts), ca.issuing, ca.root)
    write_membership_file(paths, ca)
    with WorkQueueBroker(paths, ca):
        run_one_renewal_iteration(paths)
    text = f"test -e {paths.home}/mended || test $(readlink $CERTMESH_LIVE_DIR) = v0001"
    add_shell_hook(paths, text)
    return found


def test_retries_after_a_failed_hook_request_no_new_certificate(
    paths: Paths, ca: SmallCA, certificate_store: CertificateStore, caplog: pytest.LogCaptureFixture
) -> None:
    before = read_live_certificate_serial(certificate_store)
    caplog.set_level("INFO", "certmesh")
    with WorkQueueBroker(paths, ca) as board:
        for _ in range(3):
            board.items.append(RENEW_OWN_JOB)
            run_one_renewal_iteration(paths)
        (paths.home / "mended").touch()
        board.items.append(RENEW_OWN_JOB)
        run_one_renewal_iteration(paths)
    assert len(board.received_requests(RenewWithLease)) == 1
    *failed, done = board.reported_work_results
    assert all(isinstance(result, WorkFailed) for result in failed)
    assert len({result.detail for result in failed}) == 1
    assert isinstance(done, InstallResult)
    assert (done.serial, done.state) == (
        read_live_certificate_serial(certificate_store),
        "installed",
    )
    assert done.serial != before
    assert len(get_logged_event_fields(caplog, EventName.CERTIFICATE_REDELIVERED)) == 3
    last = board.received_requests(ReportOwnCertificate)[-1]
    assert (last.serial, last.state) == (done.serial, "installed")


def test_redeploy_works_without_a_primary(
    paths: Paths, ca: SmallCA, certificate_store: CertificateStore
) -> None:
    with WorkQueueBroker(paths, ca, RENEW_OWN_JOB) as board:
        run_one_renewal_iteration(paths)
        (paths.home / "mended").touch()
        board.items.append(
            RenewOwnCertificate("nas", RENEW_OWN_JOB.sans, via_broker=False, primary=None)
        )
        run_one_renewal_iteration(paths)
    assert isinstance(board.reported_work_results[1], InstallResult)
    assert board.reported_work_results[1].serial == read_live_certificate_serial(certificate_store)


@pytest.mark.long
def test_live_certificate_is_reported_to_the_primary_after_each_attempt(
    paths: Paths, ca: SmallCA, certificate_store: CertificateStore
) -> None:
    """Repeated failures send identical reports, so they add no journal rows."""
    before = read_live_certificate_serial(certificate_store)
    table: Table = {("POST", "/v1/installed"): lambda _: Ack()}
    with (
        FakeNode(ca, table, mutual=True) as atlas,
        WorkQueueBroker(paths, ca, RENEW_OWN_JOB) as board,
    ):
        run_one_renewal_iteration(paths)
        again = RenewOwnCertificate(
            "nas", RENEW_OWN_JOB.sans, via_broker=False, primary=atlas.endpoint()
        )
        for _ in range(2):
            board.items.append(again)
            run_one_renewal_iteration(paths)
        (paths.home / "mended").touch()
        board.items.append(again)
        run_one_renewal_iteration(paths)
    reports = [
        msgspec.json.decode(visit.body, type=ReportInstalledCertificateBody)
        for visit in atlas.requests_for_path("/v1/installed")
    ]
    assert [(body.serial, body.state) for body in reports] == [
        (before, "failed"),
        (before, "failed"),
        (read_live_certificate_serial(certificate_store), "installed"),
    ]
    assert reports[0] == reports[1]
    assert f"hook web {EXITED} 1" in reports[0].detail


def test_forced_renewal_requests_a_new_certificate_if_the_undeployed_one_is_old(
    paths: Paths, ca: SmallCA, certificate_store: CertificateStore
) -> None:
    starts = now() - 2 * DAY
    certificate_store.install(
        ca.sign_csr(certificate_store.prepare_csr(), "nas", starts=starts), ca.issuing, ca.root
    )
    held = certificate_store.load_live_certificate()
    assert held is not None
    certificate_store.rollback("v0001")
    (paths.home / "mended").touch()
    with WorkQueueBroker(paths, ca, msgspec.structs.replace(RENEW_OWN_JOB, fresh=True)) as board:
        run_one_renewal_iteration(paths)
    assert len(board.received_requests(RenewWithLease)) == 1
    assert read_live_certificate_serial(certificate_store) != held.serial


def test_job_for_a_node_event_runs_its_hooks_and_reports_failures(
    paths: Paths, ca: SmallCA, certificate_store: CertificateStore
) -> None:
    add_shell_hook(
        paths, f"echo $CERTMESH_EVENT $CERTMESH_SERIAL > {paths.home}/told", event=["revoked"]
    )
    add_shell_hook(paths, "echo no >&2; exit 4", name="other", event=["ca_changed"])
    with WorkQueueBroker(
        paths, ca, RunHooks("nas", "revoked"), RunHooks("nas", "ca_changed")
    ) as board:
        run_one_renewal_iteration(paths)
    assert board.reported_work_results == [
        RunHooksResult(""),
        RunHooksResult(f'hook other {EXITED} 4: "no"'),
    ]
    assert (
        paths.home / "told"
    ).read_text() == f"revoked {read_live_certificate_serial(certificate_store)}\n"


def test_job_for_a_node_event_succeeds_if_no_hook_subscribes_to_the_event(
    paths: Paths, ca: SmallCA, certificate_store: CertificateStore
) -> None:
    assert read_live_certificate_serial(certificate_store)
    with WorkQueueBroker(
        paths, ca, RunHooks("nas", "revoked"), RunHooks("nas", "unheard-of")
    ) as board:
        run_one_renewal_iteration(paths)
    assert board.reported_work_results == [RunHooksResult(""), RunHooksResult("")]


def test_dry_run_job_runs_one_hook_with_dry_run_set(
    paths: Paths, ca: SmallCA, certificate_store: CertificateStore
) -> None:
    serial = read_live_certificate_serial(certificate_store)
    add_shell_hook(
        paths,
        f"echo $CERTMESH_EVENT $CERTMESH_DRY_RUN $CERTMESH_SERIAL > {paths.home}/told",
        name="copy",
    )
    add_shell_hook(paths, "exit 4", name="other")
    with WorkQueueBroker(paths, ca, DryRunHook("nas", "copy"), DryRunHook("nas", "other")) as board:
        run_one_renewal_iteration(paths)
    assert [
        one.exit for one in board.reported_work_results if isinstance(one, DryRunHookResult)
    ] == [
        0,
        4,
    ]
    assert (paths.home / "told").read_text() == f"issued 1 {serial}\n"
    assert read_live_certificate_serial(certificate_store) == serial


def test_dry_run_of_an_unknown_hook_fails_with_its_name(
    paths: Paths, ca: SmallCA, certificate_store: CertificateStore
) -> None:
    assert read_live_certificate_serial(certificate_store)
    with WorkQueueBroker(paths, ca, DryRunHook("nas", "copy")) as board:
        run_one_renewal_iteration(paths)
    (result,) = board.reported_work_results
    assert isinstance(result, WorkFailed)
    assert "no hook named copy" in result.detail


@pytest.mark.long
@pytest.mark.usefixtures("certificate_store")
@pytest.mark.parametrize("is_forced", [True, False])
def test_futile_retries_pause_until_forced_or_near_expiry(paths, ca, monkeypatch, is_forced):
    attempts = []

    def serve_another(_observer, live, **_):
        attempts.append(live.serial)
        return [ProbeResult("port", "ff", live.serial)]

    (paths.home / "mended").touch()
    monkeypatch.setattr(DeploymentObserver, "_probe", serve_another)
    with WorkQueueBroker(paths, ca) as board:
        for _ in range(5):
            board.items.append(RENEW_OWN_JOB)
            run_one_renewal_iteration(paths)
        assert len(attempts) == 3
        if not is_forced:
            monkeypatch.setattr(job, "wall_clock_s", lambda: int((now() + 4.5 * DAY).timestamp()))
        board.items.append(msgspec.structs.replace(RENEW_OWN_JOB, fresh=is_forced))
        run_one_renewal_iteration(paths)
    assert len(attempts) == 4
