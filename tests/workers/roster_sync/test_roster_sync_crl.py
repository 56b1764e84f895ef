"""Tests for fetching CRLs on a member, passing them to the broker and writing the trust files."""

import logging
import stat
from collections.abc import Callable, Iterator
from typing import Any

import msgspec
import pytest

from broker.common.errors import BundleRejectedError, RevokedError
from broker.common.runtime.log_events import EventName
from broker.common.runtime.paths import Paths
from broker.common.settings.sections import Settings
from broker.common.units import UnixSeconds
from broker.wire.base import Reply, Request
from broker.wire.hosts.enrollment import (
    CACertificatesAndCRLsReply,
    CRLInstalled,
    GetCACertificatesAndCRLs,
    InstallCRL,
)
from broker.wire.ids import Service
from broker.wire.node import GetNode, Membership
from broker.wire.revocation.checks import HOLDERS_FILE, GetRevokedHolders, RevokedHolders
from tests.support.polling import eventually
from tests.support.stub_broker import StubBroker
from tests.support.workers.fake_node import FakeNode, RecordedRequest
from tests.support.workers.small_ca import SmallCA, certificate_der_to_pem
from tests.support.workers.worker_loop_helpers import (
    endpoint,
    get_logged_event_fields,
    install_certificate_and_membership,
    make_enrolled_node_view,
    open_peer_session,
    open_worker_context,
)
from workers.roster_sync.bundle import BundleSyncTask
from workers.roster_sync.crl import (
    CHANGED_INTERVAL_MS,
    RETRY_DELAY_MS,
    CRLSyncTask,
    crl_needs_refresh,
    write_ca_and_crl_pem_files,
)
from workers.roster_sync.peer_calls import PeerCaller, PeerCallError
from workers.shared.certificates.pem import encode_crl_pem
from workers.shared.loop import IterationResult, WorkerContext

CRL_PEM = b"-----BEGIN X509 CRL-----\nAAAA\n-----END X509 CRL-----\n"
PATH = ("GET", "/v1/crl.pem")
NOW = UnixSeconds(10_000)


@pytest.fixture(scope="module")
def ca() -> SmallCA:
    return SmallCA()


@pytest.fixture
def fake_primary(ca: SmallCA) -> Iterator[FakeNode]:
    """A fake enrollment server for node-a, which needs no client certificate."""
    with FakeNode(ca, {PATH: lambda _: CRL_PEM}, host="node-a") as node:
        yield node


def make_trust_reply(ca: SmallCA, **changed: Any) -> CACertificatesAndCRLsReply:
    """Return a `CACertificatesAndCRLsReply` whose CRL is valid from time 0 to 30,000."""
    held = CACertificatesAndCRLsReply(
        root=ca.root,
        issuing=ca.issuing,
        crl=b"the list",
        crl_number=8,
        root_crl=b"the root's",
        this_update=UnixSeconds(0),
        next_update=UnixSeconds(30_000),
    )
    return msgspec.structs.replace(held, **changed)


@pytest.fixture
def stub_broker(paths: Paths, ca: SmallCA, fake_primary: FakeNode) -> Iterator[StubBroker]:
    """A stub broker for the member node-b."""
    install_certificate_and_membership(paths, ca)
    node = make_enrolled_node_view(key_holders=(fake_primary.endpoint(),))
    assert node.mesh is not None
    mesh = msgspec.structs.replace(node.mesh, primary=fake_primary.endpoint())
    answers: dict[type[Request], Callable[[Any], Reply | None]] = {
        GetNode: lambda _: msgspec.structs.replace(node, mesh=mesh),
        GetCACertificatesAndCRLs: lambda _: make_trust_reply(ca),
        InstallCRL: lambda _: CRLInstalled(crl_number=8, changed=True),
    }
    with StubBroker(paths, answers) as stub:
        yield stub


@pytest.fixture
def worker_context(
    stub_broker: StubBroker, paths: Paths, settings: Settings
) -> Iterator[WorkerContext]:
    """The worker context that the task runs in."""
    assert stub_broker.boot_id
    with open_worker_context(paths, settings, Service.ROSTER_SYNC) as found:
        yield found


@pytest.fixture
def crl_sync_task() -> CRLSyncTask:
    """The task under test, with its wall clock fixed at `NOW`."""
    return CRLSyncTask(PeerCaller(open_peer_session), wall=lambda: NOW)


@pytest.fixture(autouse=True)
def _debug_logging(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.DEBUG, "certmesh")


def test_fetched_crls_go_to_the_broker_and_trust_files_are_written(
    crl_sync_task: CRLSyncTask,
    worker_context: WorkerContext,
    stub_broker: StubBroker,
    paths: Paths,
    ca: SmallCA,
) -> None:
    crl_sync_task.run(worker_context)
    assert stub_broker.received_requests(InstallCRL) == [InstallCRL(CRL_PEM, "node-a")]
    assert (paths.trust / "ca.pem").read_bytes() == certificate_der_to_pem(
        ca.issuing
    ) + certificate_der_to_pem(ca.root)
    lists = (paths.trust / "crl.pem").read_text()
    assert lists == encode_crl_pem(b"the list") + encode_crl_pem(b"the root's")


def test_revoked_holders_are_written_beside_the_crl(
    crl_sync_task: CRLSyncTask, worker_context: WorkerContext, stub_broker: StubBroker, paths: Paths
) -> None:
    holders = RevokedHolders(("aa",))
    stub_broker.answers[GetRevokedHolders] = lambda _: holders
    crl_sync_task.run(worker_context)
    assert (paths.trust / HOLDERS_FILE).read_bytes() == msgspec.json.encode(holders)


def test_ca_file_includes_the_other_root_during_a_rollover(
    crl_sync_task: CRLSyncTask, worker_context: WorkerContext, paths: Paths, ca: SmallCA
) -> None:
    membership = msgspec.json.decode(paths.membership.read_bytes(), type=Membership)
    other = SmallCA("next").root_pem
    changed = msgspec.structs.replace(membership, other_roots=(other,))
    paths.membership.write_bytes(msgspec.json.encode(changed))
    crl_sync_task.run(worker_context)
    written = (paths.trust / "ca.pem").read_text()
    assert (
        written
        == (certificate_der_to_pem(ca.issuing) + certificate_der_to_pem(ca.root)).decode() + other
    )
    assert (paths.trust / "other-root.pem").read_text() == other


def test_trust_files_are_private_and_not_rewritten_if_unchanged(
    crl_sync_task: CRLSyncTask, worker_context: WorkerContext, paths: Paths
) -> None:
    crl_sync_task.run(worker_context)
    first = (paths.trust / "crl.pem").stat().st_ino
    assert stat.S_IMODE(paths.trust.stat().st_mode) == 0o700
    assert stat.S_IMODE((paths.trust / "crl.pem").stat().st_mode) == 0o600
    assert sorted(path.name for path in paths.trust.iterdir()) == [
        "ca.pem",
        "crl.pem",
        "other-root.pem",
    ]
    CRLSyncTask(PeerCaller(open_peer_session), wall=lambda: NOW).run(worker_context)
    assert (paths.trust / "crl.pem").stat().st_ino == first  # same inode, so it was not rewritten


def test_crl_is_not_refetched_while_fresh_and_the_bundle_is_unchanged(
    crl_sync_task: CRLSyncTask, worker_context: WorkerContext, fake_primary: FakeNode
) -> None:
    for _ in range(3):
        crl_sync_task.run(worker_context)
    assert len(fake_primary.received) == 1


def test_crl_is_fetched_at_once_if_a_restarted_broker_has_none(
    crl_sync_task, worker_context, stub_broker, fake_primary, ca, monkeypatch
) -> None:
    crl_sync_task.run(worker_context)
    empty = make_trust_reply(ca, crl=b"", this_update=None, next_update=None)
    stub_broker.answers[GetCACertificatesAndCRLs] = lambda _: empty
    monkeypatch.setattr(worker_context, "broker_boot_id", lambda: "restarted")
    crl_sync_task.run(worker_context)
    assert len(fake_primary.received) == 2


def test_crl_needs_refresh_once_half_of_its_validity_has_passed(
    ca: SmallCA,
) -> None:
    assert not crl_needs_refresh(make_trust_reply(ca), UnixSeconds(14_999))
    assert crl_needs_refresh(make_trust_reply(ca), UnixSeconds(15_000))
    assert crl_needs_refresh(make_trust_reply(ca, this_update=None, next_update=None), NOW)


def test_crl_that_expires_before_the_certificate_is_refetched_only_once(
    crl_sync_task: CRLSyncTask,
    worker_context: WorkerContext,
    stub_broker: StubBroker,
    fake_primary: FakeNode,
) -> None:
    """A primary running an older version may have no longer-lived CRL, so retries are hourly."""
    crl_sync_task.run(worker_context)
    here = msgspec.structs.replace(worker_context.node(), expires_at=UnixSeconds(30_001))
    stub_broker.answers[GetNode] = lambda _: here
    for _ in range(3):
        crl_sync_task._checked_at_ms = None
        crl_sync_task.run(worker_context)
    assert len(fake_primary.received) == 2


def test_crl_rejected_by_the_broker_is_logged_and_the_old_one_is_kept(
    crl_sync_task: CRLSyncTask,
    worker_context: WorkerContext,
    stub_broker: StubBroker,
    paths: Paths,
    caplog: pytest.LogCaptureFixture,
) -> None:

    def raise_bundle_rejected(_: InstallCRL) -> Reply:
        raise BundleRejectedError("an old copy")

    stub_broker.answers[InstallCRL] = raise_bundle_rejected
    crl_sync_task.run(worker_context)
    assert (paths.trust / "crl.pem").read_text().startswith(encode_crl_pem(b"the list"))
    reasons = [
        line["reason"] for line in get_logged_event_fields(caplog, EventName.ROSTER_REJECTED)
    ]
    assert reasons == ["verification failed: an old copy"]


def test_crl_is_fetched_from_a_standby_if_the_primary_is_unreachable(
    crl_sync_task: CRLSyncTask,
    worker_context: WorkerContext,
    stub_broker: StubBroker,
    fake_primary: FakeNode,
) -> None:
    away = endpoint("node-a", port=9)
    standby = msgspec.structs.replace(fake_primary.endpoint(), host="node-s")
    node = make_enrolled_node_view(key_holders=(standby,))
    assert node.mesh is not None
    mesh = msgspec.structs.replace(node.mesh, primary=msgspec.structs.replace(away, enroll_port=9))
    stub_broker.answers[GetNode] = lambda _: msgspec.structs.replace(node, mesh=mesh)
    crl_sync_task.run(worker_context)
    assert [request.source for request in stub_broker.received_requests(InstallCRL)] == ["node-s"]


def test_crl_is_fetched_from_the_mesh_port_if_the_enroll_port_is_disabled(
    crl_sync_task: CRLSyncTask, worker_context: WorkerContext, stub_broker: StubBroker, ca: SmallCA
) -> None:
    with FakeNode(ca, {PATH: lambda _: CRL_PEM}, host="node-a", mutual=True) as server:
        shut = msgspec.structs.replace(server.endpoint(), enroll_port=0)
        node = make_enrolled_node_view(key_holders=(shut,))
        assert node.mesh is not None
        mesh = msgspec.structs.replace(node.mesh, primary=shut)
        stub_broker.answers[GetNode] = lambda _: msgspec.structs.replace(node, mesh=mesh)
        crl_sync_task.run(worker_context)
        assert stub_broker.received_requests(InstallCRL) == []
        assert (
            crl_sync_task.reschedule_for_crl_retry(IterationResult()).next_in_ms == RETRY_DELAY_MS
        )
        crl_sync_task._checked_at_ms = None
        crl_sync_task.run(worker_context)
        assert stub_broker.received_requests(InstallCRL) == [InstallCRL(CRL_PEM, "node-a")]
        assert crl_sync_task.reschedule_for_crl_retry(IterationResult()) == IterationResult()


def test_primary_writes_its_own_crls_without_fetching(
    crl_sync_task: CRLSyncTask,
    worker_context: WorkerContext,
    stub_broker: StubBroker,
    fake_primary: FakeNode,
    paths: Paths,
) -> None:
    stub_broker.answers[GetNode] = lambda _: make_enrolled_node_view("node-a", role="primary")
    crl_sync_task.run(worker_context)
    assert fake_primary.received == []
    assert (paths.trust / "crl.pem").exists()


def test_bundle_change_right_after_a_crl_check_schedules_an_early_recheck(
    crl_sync_task: CRLSyncTask,
    worker_context: WorkerContext,
    stub_broker: StubBroker,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Local services accept a revoked certificate until the CRL file is updated."""
    monkeypatch.setattr("workers.roster_sync.crl.boottime_ms", lambda: 1)
    here = make_enrolled_node_view("node-a", role="primary")
    stub_broker.answers[GetNode] = lambda _: here
    crl_sync_task.run(worker_context)
    assert crl_sync_task.reschedule_for_crl_retry(IterationResult()) == IterationResult()
    moved = msgspec.structs.replace(here, bundle_sequence=here.bundle_sequence + 1)
    stub_broker.answers[GetNode] = lambda _: moved
    crl_sync_task.run(worker_context)
    again = crl_sync_task.reschedule_for_crl_retry(IterationResult()).next_in_ms
    assert again is not None
    assert 0 < again <= CHANGED_INTERVAL_MS


def test_no_crl_file_is_written_if_the_broker_has_no_crl(
    crl_sync_task: CRLSyncTask,
    worker_context: WorkerContext,
    stub_broker: StubBroker,
    paths: Paths,
    ca: SmallCA,
) -> None:
    """With an empty file, services would reject either every client or none."""
    stub_broker.answers[InstallCRL] = lambda _: CRLInstalled(crl_number=0, changed=False)
    stub_broker.answers[GetCACertificatesAndCRLs] = lambda _: make_trust_reply(ca, crl=b"")
    crl_sync_task.run(worker_context)
    assert not (paths.trust / "crl.pem").exists()


def test_unwritable_trust_directory_is_logged_and_does_not_raise(
    crl_sync_task: CRLSyncTask,
    worker_context: WorkerContext,
    paths: Paths,
    caplog: pytest.LogCaptureFixture,
) -> None:
    paths.trust.write_text("in the way")
    crl_sync_task.run(worker_context)
    (line,) = get_logged_event_fields(caplog, EventName.ROSTER_REJECTED)
    assert "cannot write the trust files" in line["reason"]


def test_revoked_error_from_a_peer_triggers_an_immediate_crl_fetch(
    worker_context: WorkerContext, stub_broker: StubBroker, ca: SmallCA
) -> None:
    """Only the signed CRL proves a revocation. One peer's error does not."""
    caller = PeerCaller(open_peer_session)
    task = CRLSyncTask(caller, wall=lambda: NOW)
    task.run(worker_context)
    before = len(stub_broker.received_requests(InstallCRL))

    def raise_revoked(_: RecordedRequest) -> None:
        raise RevokedError("node-b was revoked")

    with (
        FakeNode(ca, {("GET", "/v1/bundle"): raise_revoked}, host="node-a", mutual=True) as server,
        pytest.raises(PeerCallError),
    ):
        BundleSyncTask(caller).sync_trust_bundle_from_peer(
            worker_context, make_enrolled_node_view(), server.endpoint()
        )
    assert caller.rejected_as_revoked
    task = CRLSyncTask(caller, wall=lambda: NOW)
    task._fetched_version = (
        worker_context.node().bundle_term,
        worker_context.node().bundle_sequence,
    )
    task.run(worker_context)
    assert len(stub_broker.received_requests(InstallCRL)) == before + 1
    assert not caller.rejected_as_revoked


def test_unchanged_trust_files_cause_no_disk_write(ca: SmallCA, paths: Paths) -> None:
    """The check runs every minute, and even a chmod that changes nothing rewrites an inode."""
    write_ca_and_crl_pem_files(paths.trust, make_trust_reply(ca))
    written_ns = paths.trust.stat().st_ctime_ns
    clock = paths.home / "clock"
    eventually(lambda: clock.write_text("x") and clock.stat().st_mtime_ns > written_ns)
    assert not write_ca_and_crl_pem_files(paths.trust, make_trust_reply(ca))
    assert paths.trust.stat().st_ctime_ns == written_ns
