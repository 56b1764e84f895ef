"""`BackgroundJobs`: jobs run in order, the queue is bounded, and the thread exits when idle."""

import threading

from broker.server.engine.core.background import QUEUE_MAX, BackgroundJobs
from tests.support.polling import eventually


def ignore_result(_batch: object, _outcome: object) -> None:
    """Ignore a job's result."""


def find_background_threads() -> set[threading.Thread]:
    """Return the running background threads, including those that earlier tests left exiting."""
    return {thread for thread in threading.enumerate() if thread.name == "background"}


def test_background_jobs_complete_in_order_and_thread_exits_when_idle() -> None:
    jobs, before = BackgroundJobs(), find_background_threads()
    for round_ in range(2):
        for number in range(3):
            assert jobs.submit(lambda number=number: number, ignore_result)  # type: ignore[misc]
        found: list[object] = []

        def all_jobs_completed(found: list[object] = found) -> bool:
            found += [outcome for _, outcome in jobs.pop_completed_jobs()]
            return len(found) == 3

        eventually(all_jobs_completed)
        assert found == [0, 1, 2], f"round {round_}"
        eventually(lambda: find_background_threads() <= before)


def test_submit_is_rejected_when_queue_is_full() -> None:
    jobs, gate = BackgroundJobs(), threading.Event()
    assert jobs.submit(gate.wait, ignore_result)
    eventually(lambda: not jobs._jobs)  # the thread has started the first job
    assert all(jobs.submit(gate.wait, ignore_result) for _ in range(QUEUE_MAX))
    assert not jobs.submit(gate.wait, ignore_result)
    gate.set()
    eventually(lambda: jobs.submit(gate.wait, ignore_result))
