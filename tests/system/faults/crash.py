"""Repeatedly kill a broker under load: `python -m tests.system.faults.crash --kills 500 --seed 7`.

Half of the kills happen at a random moment and half at a failpoint. After each kill, the ledger is
checked against every reply received so far (see `tests.system.faults.request_tracker`), and
unanswered requests are resent to the next broker.
"""

import argparse
import sys
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field
from pathlib import Path
from random import Random
from typing import Self

from broker.common.clock import boottime_ms
from broker.wire.ids import Service
from tests.system.faults.injectors.failpoint import POINTS
from tests.system.faults.request_tracker import RequestTracker, TrackedRequest
from tests.system.faults.standalone_broker import (
    TIMEOUT_S,
    BrokerDiedError,
    BrokerForkServer,
    BrokerHome,
    RawZMQClient,
)

WINDOW = 8
"""Number of concurrent requests, so that a batch holds several."""
RUN_MS_MAX = 60
ARMED_MS_MAX = 500
KILLS_PER_HOME = 25
NTH_MAX = 6
RARE_POINTS = {"begin", "tick"}
"""Failpoints that a busy broker rarely reaches, so they trigger on the first hit."""
STARTUP_POINTS = {"write-new", "sync-names", "write-atomic"}
"""Failpoints that a broker reaches during startup."""


@dataclass
class CrashCampaignResult:
    """The results of a crash campaign: a series of broker kills under load."""

    kills: Counter[str] = field(default_factory=Counter)
    recovery_ms: list[int] = field(default_factory=list)
    kept: int = 0
    refused: Counter[str] = field(default_factory=Counter)
    violations: list[str] = field(default_factory=list)


@dataclass(frozen=True)
class CrashEnvironment:
    """The environment in which a broker is repeatedly killed under load.

    Attributes:
        nursery: The fork server that starts and kills the broker processes.
        parent_dir: Parent directory for node homes; None for the temporary directory.
        after_kill: Injects a further fault, such as a power failure, after each kill.
        arm: Makes the broker crash at a given point of one request; None to use failpoints.
    """

    nursery: BrokerForkServer
    parent_dir: Path | None = None
    after_kill: Callable[[BrokerHome], object] = lambda _home: None
    arm: Callable[[BrokerHome, str], object] | None = None


def run_crash_campaign(kills: int, seed: int, env: CrashEnvironment) -> CrashCampaignResult:
    """Kill a broker `kills` times, stopping early at the first violated guarantee."""
    rng, result = Random(seed), CrashCampaignResult()
    points = [point for point in POINTS if point.partition(".")[0] != "job"]
    rng.shuffle(points)
    for first in range(0, kills, KILLS_PER_HOME):
        kill_points = [
            points[number // 2 % len(points)] if number % 2 else "any"
            for number in range(first, min(kills, first + KILLS_PER_HOME))
        ]
        _kill_broker_and_check_ledger_repeatedly(env, kill_points, rng, result)
        if result.violations:
            break
    return result


def _kill_broker_and_check_ledger_repeatedly(
    env: CrashEnvironment, kill_points: list[str], rng: Random, result: CrashCampaignResult
) -> None:
    """Create a node home, then kill its broker at each of `kill_points` and check the ledger."""
    home, tracker, nursery = (
        BrokerHome.create_with_new_mesh(env.parent_dir),
        RequestTracker(rng),
        env.nursery,
    )
    try:
        for kill_point in kill_points:
            result.kills[
                _run_broker_until_killed(home, nursery, tracker, (kill_point, result))
            ] += 1
            env.after_kill(home)
            with home.open_ledger_copy() as ledger:
                tracker.check_ledger_against_replies(ledger)
            if tracker.violations:
                return
        _run_final_broker_without_faults(home, nursery, tracker)
    finally:
        result.kept += len(tracker.acknowledged)
        result.refused += tracker.refused
        result.violations += [
            f"{violation}\n{home.log()[-4000:]}" for violation in tracker.violations[:5]
        ]
        home.delete_directory_and_log()


def _run_broker_until_killed(
    home: BrokerHome,
    nursery: BrokerForkServer,
    tracker: RequestTracker,
    order: tuple[str, CrashCampaignResult],
) -> str:
    """Run one broker process until it is killed.

    Return the name of the failpoint that killed it, or "any" for a kill at a random moment.
    """
    kill_point, result = order
    name = kill_point.partition(".")[0]
    if name in STARTUP_POINTS:
        nursery.arm_failpoint(kill_point)
    started_ms = boottime_ms()
    nursery.start(home)
    try:
        with LoadGenerator(home, nursery, tracker) as load:
            result.recovery_ms.append(boottime_ms() - started_ms)
            if kill_point == "any" or name in STARTUP_POINTS:
                load.run(tracker.rng.randint(1, RUN_MS_MAX))
            else:
                nursery.arm_failpoint(
                    kill_point, 1 if name in RARE_POINTS else tracker.rng.randint(1, NTH_MAX)
                )
                load.run(ARMED_MS_MAX)
    except BrokerDiedError:
        pass
    nursery.disarm_failpoint()
    hit_failpoint = nursery.has_broker_exited()
    status = nursery.kill_broker()
    if status != -9:
        tracker.violations.append(f"the broker exited on its own with status {status}")
    return kill_point if hit_failpoint else "any"


def _run_final_broker_without_faults(
    home: BrokerHome, nursery: BrokerForkServer, tracker: RequestTracker
) -> None:
    """Run a final broker without faults and check that every request has been answered."""
    nursery.start(home)
    with LoadGenerator(home, nursery, tracker) as load:
        load.resend_until_answered()
    if nursery.stop() != 0:
        tracker.violations.append("the broker did not shut down cleanly")
    with home.open_ledger_copy() as ledger:
        tracker.check_ledger_against_replies(ledger, all_of_them=True)


class LoadGenerator:
    """A load generator that keeps `WINDOW` requests in flight, resending unanswered ones first."""

    def __init__(
        self, home: BrokerHome, nursery: BrokerForkServer, tracker: RequestTracker
    ) -> None:
        self._tracker, self._nursery = tracker, nursery
        self._to_resend = [*tracker.open.values()]
        self._stack = ExitStack()
        self._callers = {
            service: self._stack.enter_context(RawZMQClient(home, nursery, service))
            for service in (Service.CONSOLE, Service.GATEWAY)
        }
        self._in_flight: set[bytes] = set()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_exc_info: object) -> None:
        for _ in self._callers:
            self._collect_replies(0)  # record replies that arrived before the crash
        self._stack.close()

    def run(self, for_ms: int) -> None:
        """Send requests for `for_ms`; raise `BrokerDiedError` if the broker exits first."""
        until_ms = boottime_ms() + for_ms
        while boottime_ms() < until_ms:
            while len(self._in_flight) < WINDOW:
                self._send_request(
                    self._to_resend.pop(0)
                    if self._to_resend
                    else self._tracker.generate_next_request()
                )
            self._collect_replies(2)
            if self._nursery.has_broker_exited():
                raise BrokerDiedError

    def resend_until_answered(self) -> None:
        """Resend the unanswered requests until all have a reply."""
        until_ms = boottime_ms() + TIMEOUT_S * 1000
        while self._tracker.open and boottime_ms() < until_ms:
            while self._to_resend and len(self._in_flight) < WINDOW:
                self._send_request(self._to_resend.pop(0))
            self._collect_replies(2)
        if self._tracker.open:
            self._tracker.violations.append(f"never answered: {[*self._tracker.open.values()]}")

    def _send_request(self, tracked: TrackedRequest) -> None:
        self._callers[tracked.service].send_without_waiting(tracked.request_id, tracked.request)
        self._in_flight.add(tracked.request_id)

    def _collect_replies(self, wait_ms: int) -> None:
        for caller in self._callers.values():
            for answer in caller.collect_replies(wait_ms):
                self._in_flight.discard(answer.request_id)
                self._tracker.record_reply(answer)


def main(argv: Sequence[str] | None = None) -> int:
    """Run a crash campaign and print its results."""
    parser = argparse.ArgumentParser(prog="python -m tests.system.faults.crash")
    parser.add_argument("--kills", type=int, default=500)
    parser.add_argument("--seed", type=int, default=1)
    args = parser.parse_args(argv)
    with BrokerForkServer() as nursery:
        result = run_crash_campaign(args.kills, args.seed, CrashEnvironment(nursery))
    for point, count in sorted(result.kills.items()):
        sys.stdout.write(f"{count:6} kills at {point}\n")
    times = sorted(result.recovery_ms)
    sys.stdout.write(
        f"{sum(result.kills.values())} kills, {result.kept} writes verified, rejected "
        f"{dict(result.refused)}, recovery time p50 {times[len(times) // 2]} ms, max {times[-1]} "
        "ms (forked)\n"
    )
    for violation in result.violations:
        sys.stdout.write(f"BROKEN (seed {args.seed}): {violation}\n")
    return 1 if result.violations else 0


if __name__ == "__main__":
    sys.exit(main())
