"""When the watchdog takes a silent broker for hung."""

from collections.abc import Callable

from broker.common.units import Millis
from workers.watchdog import broker_liveness
from workers.watchdog.broker_liveness import BLOCKED_MS, BUSY_MS, BrokerLiveness
from workers.watchdog.cpu_activity import ProcessActivity

DEAD_AFTER_MS = 15_000
HEARD_MS, ASKED_MS = 1_500, 6_000
"""An idle watchdog sends its next request several seconds after the last reply."""
FROZEN = ProcessActivity(7, 3)


def observe(
    liveness: BrokerLiveness,
    now: int,
    heard: int | None,
    activity: ProcessActivity | None = None,
    pid: int = 50,
) -> BrokerLiveness:
    asked = Millis(now if now >= ASKED_MS else 1_000)
    return liveness.observe(pid, asked, heard and Millis(heard), Millis(now), activity)


def find_time_of_kill(
    activity: Callable[[int], ProcessActivity | None],
    heard: int | None = HEARD_MS,
    *,
    pid: int = 50,
    would_lock: bool = False,
) -> int | None:
    """Check the broker every second, and return when it is first judged hung."""
    liveness = BrokerLiveness()
    for now in range(1_000, 2 * BLOCKED_MS, 1_000):
        liveness = observe(liveness, now, heard, activity(now), pid)
        if liveness.is_hung(Millis(now), DEAD_AFTER_MS, would_lock=would_lock):
            return now
    return None


def test_broker_that_stops_replying_is_hung_after_the_timeout() -> None:
    """The timeout counts from the first unanswered request, not from the last reply."""
    assert find_time_of_kill(lambda _: FROZEN) == ASKED_MS + DEAD_AFTER_MS
    assert find_time_of_kill(lambda _: None) == ASKED_MS + DEAD_AFTER_MS


def test_broker_that_only_wakes_up_without_replying_gets_no_more_time() -> None:
    assert find_time_of_kill(lambda now: ProcessActivity(7, now)) == ASKED_MS + DEAD_AFTER_MS


def test_computing_broker_gets_more_time_but_an_endless_loop_is_ended() -> None:
    assert find_time_of_kill(lambda now: ProcessActivity(now, 3)) == ASKED_MS + BUSY_MS
    assert (
        find_time_of_kill(lambda now: ProcessActivity(min(now, 40_000), 3))
        == 40_000 + DEAD_AFTER_MS
    )


def test_broker_that_waits_for_the_disk_gets_the_most_time() -> None:
    assert (
        find_time_of_kill(lambda _: ProcessActivity(7, 3, is_blocked=True)) == ASKED_MS + BLOCKED_MS
    )


def test_broker_gets_time_to_reply_after_a_long_wait_for_the_disk() -> None:
    killed_ms = find_time_of_kill(lambda now: ProcessActivity(7, 3, is_blocked=now <= 300_000))
    assert killed_ms == 300_000 + DEAD_AFTER_MS


def test_broker_whose_restart_would_lock_the_ca_gets_more_time() -> None:
    killed_ms = find_time_of_kill(lambda _: FROZEN, would_lock=True)
    assert killed_ms == ASKED_MS + broker_liveness.WOULD_LOCK_INACTIVE_MS


def test_starting_broker_gets_the_longer_startup_timeout() -> None:
    """Killing a broker that is checking a large ledger would restart the check forever."""
    assert find_time_of_kill(lambda _: None, heard=None) == 1_000 + BUSY_MS
    assert find_time_of_kill(lambda now: ProcessActivity(7, now), heard=None) == 1_000 + BUSY_MS


def test_starting_broker_without_cpu_activity_is_judged_hung_before_startup_timeout() -> None:
    killed_ms = find_time_of_kill(lambda _: FROZEN, heard=None)
    assert killed_ms == 1_000 + broker_liveness.STARTUP_INACTIVE_MS


def test_new_broker_pid_resets_the_liveness_timer() -> None:
    liveness = BrokerLiveness()
    for now in range(1_000, 20_000, 1_000):
        liveness = observe(liveness, now, HEARD_MS)
    assert liveness.is_hung(Millis(25_000), DEAD_AFTER_MS)
    assert not observe(liveness, 20_000, HEARD_MS, pid=51).is_hung(Millis(25_000), DEAD_AFTER_MS)


def test_broker_is_not_hung_after_the_watchdog_itself_was_suspended() -> None:
    liveness = BrokerLiveness()
    for now in (1_000, 2_000, ASKED_MS, 3_600_000):
        liveness = observe(liveness, now, HEARD_MS)
    assert not liveness.is_hung(Millis(3_600_000), DEAD_AFTER_MS)


def test_broker_that_is_not_running_is_never_judged_hung() -> None:
    assert find_time_of_kill(lambda _: None, heard=None, pid=0) is None
