"""When `ClockJumpDetector` trusts the wall clock, warns about it, or blocks issuance."""

import pytest

from broker.common.units import Millis, UnixSeconds
from broker.server.engine.node.logic import clock
from broker.server.engine.node.logic.clock import (
    NO_PEERS,
    REFUSE_S,
    WARN_S,
    ClockJumpDetector,
    ClockSkew,
    PeerClockOffset,
)

WALL = 1_700_000_000
DAY_S = 86_400
BOOT_MS = 3_600_000


def _make_clock_jump_detector() -> ClockJumpDetector:
    watch = ClockJumpDetector()
    watch.update_baseline(UnixSeconds(WALL), Millis(BOOT_MS), NO_PEERS)
    return watch


def _detect_skew_after_clock_jump(
    watch: ClockJumpDetector, jump_s: int, peer_offset: PeerClockOffset = NO_PEERS
) -> ClockSkew | None:
    """Return the skew detected ten seconds later, after the clock jumped by `jump_s`."""
    return watch.detect_skew(UnixSeconds(WALL + 10 + jump_s), Millis(BOOT_MS + 10_000), peer_offset)


@pytest.mark.parametrize("jump_s", [0, WARN_S, -WARN_S])
def test_small_clock_correction_is_not_skew(jump_s: int) -> None:
    """Small corrections are normal on every machine."""
    assert _detect_skew_after_clock_jump(_make_clock_jump_detector(), jump_s) is None


@pytest.mark.parametrize("jump_s", [3600, -7200, DAY_S])
def test_jump_of_up_to_one_day_warns_without_blocking_issuance(jump_s: int) -> None:
    """Certificates issued with this much skew are still usable."""
    skew = _detect_skew_after_clock_jump(_make_clock_jump_detector(), jump_s)
    assert skew is not None
    assert (skew.off_s, skew.blocks_issuance) == (-jump_s, False)


@pytest.mark.parametrize("jump_s", [400 * DAY_S, -365 * DAY_S, DAY_S + 1])
def test_jump_of_more_than_one_day_blocks_issuance(jump_s: int) -> None:
    """A large jump must be detected without peers, whose certificates then look invalid."""
    skew = _detect_skew_after_clock_jump(_make_clock_jump_detector(), jump_s)
    assert skew is not None
    assert skew.blocks_issuance
    assert skew.reason.startswith("it jumped forward" if jump_s > 0 else "it jumped back")


@pytest.mark.parametrize("members", [1, 2, 9])
def test_clock_jump_is_accepted_when_peers_agree(members: int) -> None:
    """A VM that was paused for a week has the correct time after its jump."""
    watch, peer_offset = _make_clock_jump_detector(), PeerClockOffset(2, members)
    assert _detect_skew_after_clock_jump(watch, 7 * DAY_S, peer_offset) is None
    watch.update_baseline(UnixSeconds(WALL + 10 + 7 * DAY_S), Millis(BOOT_MS + 10_000), peer_offset)
    assert (
        watch.detect_skew(UnixSeconds(WALL + 20 + 7 * DAY_S), Millis(BOOT_MS + 20_000), NO_PEERS)
        is None
    )


def _run_steadily(
    watch: ClockJumpDetector, jump_s: int, seconds: range, peers: PeerClockOffset = NO_PEERS
) -> ClockSkew | None:
    """Update the detector at each of these seconds, and return the skew at the last."""
    for second in seconds:
        now, now_ms = UnixSeconds(WALL + second + jump_s), Millis(BOOT_MS + second * 1000)
        watch.update_baseline(now, now_ms, peers)
    return watch.detect_skew(now, now_ms, peers)


@pytest.mark.parametrize(
    ("jump_s", "wait_s"),
    [(600, 120), (-600, 120), (3 * DAY_S, 3600), (-3 * DAY_S, 3600), (400 * DAY_S, DAY_S)],
)
def test_clock_jump_is_trusted_only_after_steady_time(jump_s: int, wait_s: int) -> None:
    """A CA without peers must recover by itself."""
    watch = _make_clock_jump_detector()
    skew = _run_steadily(watch, jump_s, range(10, wait_s + 1, 10))
    assert skew is not None
    assert skew.blocks_issuance == (abs(jump_s) > DAY_S)
    assert _run_steadily(watch, jump_s, range(wait_s + 10, wait_s + 11)) is None


def test_nightly_clock_corrections_do_not_add_up_to_a_refusal() -> None:
    watch = _make_clock_jump_detector()
    for night in range(1, 5):
        skew = _run_steadily(watch, night * 9 * 3600, range(night * 20, night * 20 + 20))
        assert skew is not None
        assert not skew.blocks_issuance


def test_clock_that_keeps_jumping_is_never_trusted() -> None:
    watch = _make_clock_jump_detector()
    for turn in range(1, 10):
        skew = _run_steadily(watch, 2 * turn * DAY_S, range(turn * 1800, (turn + 1) * 1800, 60))
        assert skew is not None
        assert skew.blocks_issuance


def test_clock_jump_is_not_trusted_while_a_peer_contradicts_it() -> None:
    peer = PeerClockOffset(-3 * DAY_S, 1)
    skew = _run_steadily(_make_clock_jump_detector(), 3 * DAY_S, range(10, DAY_S, 60), peer)
    assert skew is not None
    assert skew.blocks_issuance


def test_correction_of_a_jump_that_was_trusted_is_not_another_jump() -> None:
    watch = _make_clock_jump_detector()
    assert _run_steadily(watch, 3 * DAY_S, range(10, 7200, 60)) is None
    assert _run_steadily(watch, 0, range(7200, 7201)) is None


def test_normal_clock_drift_is_never_reported_as_skew() -> None:
    watch = _make_clock_jump_detector()
    for second in range(0, 4_000_000, 20_000):
        now = UnixSeconds(WALL + second + second // 20_000)
        assert watch.detect_skew(now, Millis(BOOT_MS + second * 1000), NO_PEERS) is None
        watch.update_baseline(now, Millis(BOOT_MS + second * 1000), NO_PEERS)


def test_clock_jump_shortly_after_boot_is_accepted() -> None:
    """A machine without a real-time clock boots with a stale time until NTP fixes it."""
    watch = ClockJumpDetector()
    watch.update_baseline(UnixSeconds(WALL), Millis(5_000), NO_PEERS)
    watch.update_baseline(UnixSeconds(WALL + 30 * DAY_S), Millis(60_000), NO_PEERS)
    assert watch.detect_skew(UnixSeconds(WALL + 30 * DAY_S), Millis(60_000), NO_PEERS) is None


@pytest.mark.parametrize("off_s", [WARN_S + 1, -WARN_S - 1, REFUSE_S])
def test_peer_offset_up_to_one_day_warns_without_blocking_issuance(off_s: int) -> None:
    """A clock offset from peers of more than five minutes causes a warning."""
    skew = _detect_skew_after_clock_jump(_make_clock_jump_detector(), 0, PeerClockOffset(off_s, 5))
    assert skew is not None
    assert (skew.off_s, skew.blocks_issuance) == (off_s, False)


@pytest.mark.parametrize("members", [2, 3, 64])
def test_peer_offset_over_one_day_blocks_issuance(members: int) -> None:
    """Comparing with peers detects a clock that was wrong from startup and never jumped."""
    skew = _detect_skew_after_clock_jump(
        _make_clock_jump_detector(), 0, PeerClockOffset(-REFUSE_S - 1, members)
    )
    assert skew is not None
    assert skew.blocks_issuance
    assert f"{members} hosts" in skew.reason


def test_clock_offset_from_a_single_peer_does_not_block_issuance() -> None:
    """One member with a wrong clock must not be able to stop the CA from issuing."""
    skew = _detect_skew_after_clock_jump(
        _make_clock_jump_detector(), 0, clock.median_peer_offset([400 * DAY_S])
    )
    assert skew is not None
    assert not skew.blocks_issuance


@pytest.mark.parametrize(
    ("skews", "off_s"),
    [([], 0), ([50], 50), ([0, 9], 0), ([9, 9], 9), ([-9, 9], 0), ([1, 2, 900], 2), ([-9, -9], -9)],
)
def test_median_peer_offset_ignores_single_outlier(skews: list[int], off_s: int) -> None:
    """One lying peer out of two or more must not affect the result."""
    assert clock.median_peer_offset(skews) == PeerClockOffset(off_s, len(skews))
