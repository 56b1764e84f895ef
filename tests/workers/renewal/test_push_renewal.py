"""Tests for CA-initiated (push) renewal: limits, hung members, lost work leases and shutdown."""

import threading
from typing import Any

import pytest

from broker.common.clock import boottime_ms
from broker.common.errors import (
    DeadlineError,
    LeaseLostError,
    NotAMemberError,
    PeerUnreachableError,
    StorageError,
    UnavailableError,
)
from broker.wire.hosts.renewal import InstallCertificateBody, RekeyCSRRequestBody, RenewWithLease
from broker.wire.processes.work import (
    CompleteWork,
    ExtendLease,
    InstallResult,
    LeaseWork,
    ReleaseLease,
    WorkFailed,
)
from tests.support.polling import FOREVER_MS, PATIENCE_S, eventually
from tests.support.workers.push_renewal_harness import (
    TERM,
    FakeBroker,
    FakePeers,
    FakeWorkerContext,
    make_renewal_settings,
    member,
    run_push_renewal,
)
from workers.shared.push_renewal import attempt
from workers.shared.push_renewal.report import RenewalStats
from workers.shared.push_renewal.runner import PushRenewalRunner

HOSTS = [f"m{number:03d}" for number in range(40)]


@pytest.fixture(autouse=True)
def _signing_is_never_slow(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(attempt, "LEASE_PROOF_MS", FOREVER_MS)


def list_peer_call_threads() -> list[threading.Thread]:
    """Return the running threads that make calls to members."""
    return [thread for thread in threading.enumerate() if thread.name == "call"]


def test_every_member_due_for_renewal_gets_a_new_key_and_certificate_installed() -> None:
    broker, members = FakeBroker(HOSTS), FakePeers()
    stats = run_push_renewal(broker, members)
    assert (stats.renewed, stats.failed) == (40, 0)
    assert broker.results == dict.fromkeys(HOSTS, InstallResult("1f", "served", ""))
    assert all(members.requested_steps(host) == ["csr", "install"] for host in HOSTS)
    assert set(broker.signed.values()) == {1}


def test_rekey_and_install_requests_carry_the_term_and_signed_certificate() -> None:
    broker, members = FakeBroker(["pi"]), FakePeers()
    run_push_renewal(broker, members)
    rekey, install = members.bodies
    assert rekey == RekeyCSRRequestBody(TERM, None)
    assert install == InstallCertificateBody(
        leaf=b"pi", issuing=b"issuing", term=TERM, mandate=None
    )


def test_session_is_bound_to_the_member_id_being_renewed() -> None:
    """Otherwise a previous owner of the host name could get this member's certificate."""
    broker, members = FakeBroker(["pi"]), FakePeers()
    run_push_renewal(broker, members)
    assert members.owners == [member("pi").member_id]


def test_concurrent_renewals_are_limited_by_the_in_flight_setting() -> None:
    for bound in (1, 5):
        gate, lease_counts = threading.Barrier(bound), [0]
        broker, members = FakeBroker(HOSTS[:20]), FakePeers()

        def wait_at_barrier(_host: str, _step: str, gate: threading.Barrier = gate) -> None:
            gate.wait(5)

        def record_active_lease_count(
            _: object, broker: FakeBroker = broker, lease_counts: list[int] = lease_counts
        ) -> None:
            lease_counts.append(len(broker.granted))

        members.says, broker.before = wait_at_barrier, record_active_lease_count
        run_push_renewal(broker, members, in_flight=bound)
        assert members.in_call_max == bound
        assert max(lease_counts) == bound
        assert len(broker.results) == 20


def test_hung_members_do_not_delay_other_renewals() -> None:
    """Each hung member occupies only one of the concurrent renewal slots."""
    stuck = threading.Event()
    hung = {"m000", "m001"}

    def block_if_member_is_hung(host: str, _: str) -> Any:
        if host in hung and not stuck.wait(20):
            raise AssertionError("the other members were never renewed")
        return PeerUnreachableError("did not answer in time") if host in hung else None

    broker, members = FakeBroker(HOSTS), FakePeers(block_if_member_is_hung)

    def release_hung_when_others_finish(_: object) -> None:
        if set(broker.results) >= set(HOSTS) - hung:
            stuck.set()

    broker.before = release_hung_when_others_finish
    stats = run_push_renewal(broker, members, in_flight=3)
    assert (stats.renewed, stats.failed) == (38, 2)
    assert broker.results["m000"] == WorkFailed("did not answer in time")


@pytest.mark.long
def test_call_that_never_returns_is_aborted_at_the_deadline(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("workers.shared.push_renewal.runner.GRACE_MS", 50)
    broker = FakeBroker(["pi", "nas"])
    members = FakePeers(lambda host, _: ... if host == "pi" else None)
    began_ms = boottime_ms()
    # The deadline cannot pass before the responsive member has been renewed.
    monkeypatch.setattr(
        "workers.shared.peers.threaded_calls.boottime_ms",
        lambda: boottime_ms() if "nas" in broker.results else began_ms,
    )
    stats = run_push_renewal(broker, members, peer_timeout="200ms")
    assert (stats.renewed, stats.failed) == (1, 1)
    assert broker.results["pi"] == WorkFailed("did not respond in time")
    eventually(lambda: not list_peer_call_threads())
    assert members.open == set()


def test_csr_call_uses_peer_timeout_and_install_call_allows_time_for_hooks() -> None:
    members = FakePeers()
    run_push_renewal(FakeBroker(["pi"]), members, peer_timeout="7s")
    assert members.timeouts == {"csr": 7.0, "install": 125.0}


def test_one_failed_member_is_reported_and_the_others_are_renewed() -> None:
    lost = PeerUnreachableError("refused the connection", hint="is it on?")
    broker, members = (
        FakeBroker(HOSTS[:5]),
        FakePeers(lambda host, _: lost if host == "m002" else None),
    )
    stats = run_push_renewal(broker, members)
    assert (stats.renewed, stats.failed) == (4, 1)
    assert broker.results["m002"] == WorkFailed("refused the connection (is it on?)")
    assert broker.signed["m002"] == 0


def test_install_request_that_times_out_is_reported_as_still_installing() -> None:
    late = DeadlineError("the broker did not answer")
    broker = FakeBroker(["pi"])
    run_push_renewal(broker, FakePeers(lambda _, step: late if step == "install" else None))
    assert broker.results == {"pi": WorkFailed(attempt.STILL_INSTALLING)}


def test_certificate_is_not_sent_to_the_member_after_the_work_lease_is_lost() -> None:
    broker = FakeBroker(["pi", "nas"])
    members = FakePeers(lambda host, _: broker.expire_lease("pi") if host == "pi" else None)
    stats = run_push_renewal(broker, members)
    assert members.requested_steps("pi") == ["csr"]
    assert (stats.renewed, list(broker.results)) == (1, ["nas"])
    assert len([one for one in broker.asked if isinstance(one, CompleteWork)]) == 1


def test_renewal_result_is_dropped_if_the_work_lease_is_lost_during_install() -> None:
    broker = FakeBroker(["pi"])
    members = FakePeers(lambda _, step: broker.expire_lease("pi") if step == "install" else None)
    stats = run_push_renewal(broker, members)
    assert (stats.renewed, stats.failed, broker.results) == (0, 0, {})
    assert len([one for one in broker.asked if isinstance(one, CompleteWork)]) == 1


def test_slow_signing_request_is_repeated_before_the_certificate_is_sent_to_member(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Repeating the request confirms the work lease, which a suspended worker may have lost."""
    monkeypatch.setattr(attempt, "LEASE_PROOF_MS", 100)
    monkeypatch.setattr(attempt, "RETRY_DELAY_MS", 10)
    broker, members, frozen = FakeBroker(["pi"]), FakePeers(), threading.Event()

    def delay_first_signing(request: object) -> None:
        if broker.signed["pi"] == 0 and not isinstance(request, LeaseWork):
            frozen.wait(0.3)
        elif broker.signed["pi"] == 1:
            monkeypatch.setattr(attempt, "LEASE_PROOF_MS", 60_000)  # the repetition is in time

    broker.before = delay_first_signing
    run_push_renewal(broker, members)
    assert broker.signed["pi"] == 2
    assert members.requested_steps("pi") == ["csr", "install"]


def test_work_lease_is_extended_while_a_member_is_slow() -> None:
    broker, enough = FakeBroker(["pi"], ttl_ms=90), threading.Event()
    members = FakePeers(lambda _host, step: enough.wait(5) and None if step == "install" else None)

    def signal_after_five_extensions() -> None:
        if len(broker.posted) > 4:
            enough.set()

    broker.after_post = signal_after_five_extensions
    run_push_renewal(broker, members)
    assert enough.is_set()
    assert {type(one) for one in broker.posted} == {ExtendLease}
    assert {one.ttl_ms for one in broker.posted if isinstance(one, ExtendLease)} == {90}


@pytest.mark.parametrize("error", [UnavailableError("gone"), StorageError("no space left")])
def test_result_is_resubmitted_after_a_temporary_broker_error(
    monkeypatch: pytest.MonkeyPatch, error: Exception
) -> None:
    monkeypatch.setattr(attempt, "RETRY_DELAY_MS", 10)
    broker = FakeBroker(HOSTS[:3])
    broker.refusals = {CompleteWork: [error] * 5}  # type: ignore[list-item]  # MeshErrors
    stats = run_push_renewal(broker, FakePeers())
    assert (stats.renewed, stats.failed, len(broker.results)) == (3, 0, 3)
    assert set(broker.signed.values()) == {1}


@pytest.mark.long
def test_result_submission_gives_up_if_the_broker_stays_unavailable(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(attempt, "RETRY_DELAY_MS", 10)
    monkeypatch.setattr(attempt, "GIVE_UP_MS", 100)
    broker = FakeBroker(["pi"])
    broker.refusals = {CompleteWork: [UnavailableError("gone")] * 1000}
    stats = run_push_renewal(broker, FakePeers())
    assert (stats.renewed, stats.failed) == (0, 0)


def test_rejected_signing_request_fails_without_retry() -> None:
    broker = FakeBroker(["pi"])
    broker.refusals = {RenewWithLease: [NotAMemberError("the member was revoked meanwhile")]}
    stats = run_push_renewal(broker, FakePeers())
    assert (stats.failed, broker.results) == (
        1,
        {"pi": WorkFailed("the member was revoked meanwhile")},
    )


def test_pending_local_job_stops_new_member_renewals_but_lets_running_ones_finish() -> None:
    """An operator's rekey must not wait behind thousands of renewals."""
    broker, members = FakeBroker(HOSTS), FakePeers()

    def add_local_work_after_three_results(_: object) -> None:
        broker.local_waits = len(broker.results) >= 3

    broker.before = add_local_work_after_three_results
    stats = run_push_renewal(broker, members, in_flight=4)
    assert 3 <= stats.renewed < 12
    assert broker.granted == {}
    assert len(broker.due) == 40 - stats.renewed


def test_shutdown_releases_the_work_leases_of_unfinished_renewals() -> None:
    context, broker = FakeWorkerContext(), FakeBroker(HOSTS)
    members = FakePeers(lambda _host, _step: ...)
    town_full = threading.Event()

    def hang_and_stop_at_eight_calls(_host: str, _step: str) -> Any:
        if members.in_call >= 8:
            context.asked_to_stop = True
            town_full.set()
        return ...

    members.says = hang_and_stop_at_eight_calls
    found = PushRenewalRunner(broker, context, members.session, make_renewal_settings())
    found.run(broker.first_lease(), RenewalStats())
    assert town_full.is_set()
    assert sorted(broker.released) == HOSTS[:8]
    assert len(broker.due) == 32
    eventually(lambda: members.in_call == 0)
    found.close()


def test_worker_requests_no_more_work_after_shutdown_begins() -> None:
    context, broker = FakeWorkerContext(), FakeBroker(HOSTS)

    def request_stop_on_lease(request: object) -> None:
        context.asked_to_stop = context.asked_to_stop or isinstance(request, LeaseWork)

    broker.before = request_stop_on_lease
    run_push_renewal(broker, FakePeers(lambda _host, _step: ...), context)
    assert len([one for one in broker.asked if isinstance(one, LeaseWork)]) == 1
    assert sorted(broker.released) == HOSTS[:2]


def test_shutdown_stops_releasing_work_leases_once_the_broker_is_unavailable() -> None:
    context, broker = FakeWorkerContext(), FakeBroker(HOSTS[:8])

    def hang_and_stop_at_eight_calls(_host: str, _step: str) -> Any:
        context.asked_to_stop = members.in_call >= 8
        return ...

    members = FakePeers(hang_and_stop_at_eight_calls)
    broker.refusals = {ReleaseLease: [UnavailableError("no broker answered within 300 ms")] * 8}
    run_push_renewal(broker, members, context)
    assert len([one for one in broker.asked if isinstance(one, ReleaseLease)]) == 1


def test_renewal_that_finishes_at_shutdown_is_reported_as_completed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Releasing its work lease instead would renew the member twice."""
    monkeypatch.setattr("workers.shared.push_renewal.runner.SHUTDOWN_WAIT_MS", 30_000)
    context, broker = FakeWorkerContext(), FakeBroker(["pi"])

    def request_stop_during_install(_host: str, step: str) -> Any:
        context.asked_to_stop = step == "install"

    run_push_renewal(broker, FakePeers(request_stop_during_install), context)
    assert (list(broker.results), broker.released) == (["pi"], [])


def test_shutdown_releases_other_work_leases_if_one_is_already_lost() -> None:
    context, broker = FakeWorkerContext(), FakeBroker(["pi", "nas"])

    def hang_and_stop_at_two_calls(_host: str, _step: str) -> Any:
        context.asked_to_stop = members.in_call >= 2
        return ...

    members = FakePeers(hang_and_stop_at_two_calls)
    broker.refusals = {ReleaseLease: [LeaseLostError("over")]}
    run_push_renewal(broker, members, context)
    assert len(broker.released) == 1


def test_no_thread_or_session_remains_after_ca_initiated_renewal() -> None:
    members = FakePeers()
    run_push_renewal(FakeBroker(HOSTS), members)
    eventually(lambda: not list_peer_call_threads())
    assert members.open == set()


@pytest.mark.long
def test_member_that_becomes_due_is_renewed_while_another_renewal_is_in_progress(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    for timer in ("WAIT_MS_MAX", "LEASE_POLL_MS_MAX", "EXTEND_EVERY_MS"):
        monkeypatch.setattr(f"workers.shared.push_renewal.runner.{timer}", FOREVER_MS)
    broker, done = FakeBroker(["slow"], ttl_ms=FOREVER_MS), threading.Event()
    broker.next_in_ms = 0

    def block_slow_member(host: str, _: str) -> Any:
        if host == "slow":
            assert done.wait(PATIENCE_S)

    def add_late_due_member(_: object) -> None:
        asked = [one for one in broker.asked if isinstance(one, LeaseWork)]
        if len(asked) == 2 and "late" not in broker.results and not broker.due:
            broker.due.append(member("late"))
        if "late" in broker.results:
            done.set()

    broker.before = add_late_due_member
    stats = run_push_renewal(broker, FakePeers(block_slow_member), peer_timeout="1h")
    assert stats.renewed == 2
    assert len([one for one in broker.asked if isinstance(one, LeaseWork)]) < 20
