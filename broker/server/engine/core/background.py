"""Run slow jobs in threads and hand their results back to the event loop.

Key derivation, for example, takes about 200 ms and must not block the loop.
"""

import threading
from collections import deque
from collections.abc import Callable
from typing import Any

from broker.common.runtime.wakeup import PollWakeupEvent
from broker.server.engine.core.batch import Batch

Job = Callable[[], Any]
JobCallback = Callable[[Batch, Any], None]

QUEUE_MAX = 16
"""Maximum number of queued jobs. Further submissions are rejected."""


class BackgroundJobs:
    """Runs jobs one at a time in a daemon thread that exists only while there is work.

    `wakeup` is set when `pop_completed_jobs` has results. If a job raises, the exception is its
    result.
    """

    def __init__(self) -> None:
        self.wakeup = PollWakeupEvent()
        self._lock = threading.Lock()
        self._jobs: deque[tuple[Job, JobCallback]] = deque()
        self._working = False
        self._completed: deque[tuple[JobCallback, Any]] = deque()
        self._exclusive_names: set[str] = set()

    def submit(self, job: Job, callback: JobCallback) -> bool:
        """Queue `job`, then call `callback(batch, result)` in the loop.

        Return False if the queue is full.
        """
        with self._lock:
            if len(self._jobs) >= QUEUE_MAX:
                return False
            self._jobs.append((job, callback))
            if not self._working:
                self._working = True
                threading.Thread(
                    target=self._run_queued_jobs, name="background", daemon=True
                ).start()
        return True

    def run_in_dedicated_thread(self, job: Job, callback: JobCallback) -> None:
        """Run a long job in its own thread, so that queued jobs such as a CA unlock do not wait."""
        threading.Thread(
            target=self._run_job, args=(job, callback), name="aside", daemon=True
        ).start()

    def run_unless_already_running(self, name: str, job: Job, callback: JobCallback) -> bool:
        """Run a job in its own thread, or return False if one with this name is still running."""
        if name in self._exclusive_names:
            return False
        self._exclusive_names.add(name)

        def on_job_done(batch: Batch, result: Any) -> None:
            self._exclusive_names.discard(name)
            callback(batch, result)

        self.run_in_dedicated_thread(job, on_job_done)
        return True

    def pop_completed_jobs(self) -> list[tuple[JobCallback, Any]]:
        """Remove and return the callbacks and results of the finished jobs."""
        if not self.wakeup.clear():
            return []
        return [self._completed.popleft() for _ in range(len(self._completed))]

    def requeue_unhandled_job_results(self, completions: list[tuple[JobCallback, Any]]) -> None:
        """Put back the completions that this batch could not process, for the next batch."""
        if completions:
            self._completed.extendleft(reversed(completions))
            self.wakeup.set()

    def _run_queued_jobs(self) -> None:
        while (queued := self._pop_job()) is not None:
            self._run_job(*queued)

    def _pop_job(self) -> tuple[Job, JobCallback] | None:
        with self._lock:
            self._working = bool(self._jobs)
            return self._jobs.popleft() if self._jobs else None

    def _run_job(self, job: Job, callback: JobCallback) -> None:
        try:
            result = job()
        except Exception as error:  # noqa: BLE001 (any exception becomes the job's result)
            result = error
        self._completed.append((callback, result))
        self.wakeup.set()
