"""`CloneDetector` distinguishes two machines with one identity from a host that restarted."""

from broker.common.units import Millis
from broker.server.rules.failover_election.clone_detection import (
    ALTERNATION_WINDOW_MS,
    HOSTS_MAX,
    INSTANCES_MAX,
    RESTART_GRACE_MS,
    CloneDetector,
)

TICK_MS = 5_000
BOTH = {"nas": ("10.0.0.5", "10.0.0.9")}


def record_heartbeats(detector: CloneDetector, instance_ids: str, start_ms: int = 0) -> Millis:
    """Record one heartbeat per letter, using it as the instance ID; return the last time."""
    for number, instance_id in enumerate(instance_ids):
        address = "10.0.0.9" if instance_id == "b" else "10.0.0.5"
        detector.record_message_from_host_instance(
            "nas", instance_id, address, Millis(start_ms + number * TICK_MS)
        )
    return Millis(start_ms + (len(instance_ids) - 1) * TICK_MS)


def test_alternating_instance_ids_are_reported_as_clone() -> None:
    detector = CloneDetector()
    assert detector.find_cloned_hosts(record_heartbeats(detector, "aaa" + "ab" * 10)) == BOTH


def test_repeated_restarts_are_not_reported_as_clone() -> None:
    detector = CloneDetector()
    assert (
        detector.find_cloned_hosts(
            record_heartbeats(detector, "aaabbbbbbbbbbcccccccccdeeeeeeeeefghhhhhhhh")
        )
        == {}
    )


def test_delayed_heartbeats_from_previous_instance_are_not_reported_as_clone() -> None:
    detector = CloneDetector()
    assert detector.find_cloned_hosts(record_heartbeats(detector, "aaababab" + "b" * 20)) == {}


def test_single_stale_heartbeat_from_paused_worker_is_not_reported_as_clone() -> None:
    detector = CloneDetector()
    assert (
        detector.find_cloned_hosts(record_heartbeats(detector, "aaa" + "b" * 20 + "a" + "b" * 20))
        == {}
    )


def test_clone_report_clears_when_one_instance_goes_silent() -> None:
    detector = CloneDetector()
    last_ms = record_heartbeats(detector, "ab" * 10)
    assert detector.find_cloned_hosts(last_ms) == BOTH
    again_ms = record_heartbeats(detector, "a" * 80, last_ms + TICK_MS)
    assert again_ms - last_ms > ALTERNATION_WINDOW_MS > RESTART_GRACE_MS
    assert detector.find_cloned_hosts(again_ms) == {}


def test_heartbeats_without_instance_id_are_ignored() -> None:
    detector = CloneDetector()
    for number in range(20):
        detector.record_message_from_host_instance(
            "nas", "a" if number % 2 else "", "10.0.0.5", Millis(number * TICK_MS)
        )
    assert detector.find_cloned_hosts(Millis(20 * TICK_MS)) == {}


def test_clone_detector_memory_is_bounded() -> None:
    detector = CloneDetector()
    for number in range(10 * HOSTS_MAX):
        detector.record_message_from_host_instance(f"n{number}", "a", "", Millis(number))
        detector.record_message_from_host_instance("nas", f"life {number}", "", Millis(number))
    assert len(detector._hosts) <= HOSTS_MAX
    assert all(len(host.addresses) <= INSTANCES_MAX for host in detector._hosts.values())
