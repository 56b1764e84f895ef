"""Restart backoff for crash-looping processes, and parsing exits from supervisord's log."""

import subprocess
import sys
from pathlib import Path

import pytest

from broker.common.clock import boottime_ms
from broker.common.runtime.exit_history import (
    TAIL_BYTES,
    ProcessExit,
    read_last_exit_of_each_process,
)
from broker.common.runtime.restart_backoff import (
    EXITS_BEFORE_BACKOFF,
    STABLE_AFTER_MS,
    WAIT_MS_MAX,
    ProcessStartHistory,
    ProcessStartRecord,
    compute_next_start_backoff,
    compute_settings_section_checksums,
)
from broker.common.settings.sections import LogSettings, Settings
from broker.common.units import Millis
from tests.support.polling import eventually

CRASH = ProcessExit("exit status 1", was_asked=False)
NOW_MS = Millis(1_000_000)


def make_supervisord_log_line(words: str) -> str:
    """Return a line of supervisord's log."""
    return f"2026-11-24 01:40:21,123 INFO {words}\n"


def compute_crash_loop_delays_ms(ends: int, life_ms: int = 1500) -> list[int]:
    """Return the wait before each restart of a process that keeps crashing after `life_ms`."""
    start, now_ms, waits = ProcessStartRecord(NOW_MS), NOW_MS, []
    for _ in range(ends):
        now_ms = Millis(start.due_ms + life_ms)
        start = compute_next_start_backoff(start, CRASH, now_ms)
        waits.append(start.wait_ms(now_ms))
    return waits


def test_backoff_starts_after_several_crashes_and_doubles_up_to_maximum() -> None:
    """Supervisord does not delay restarts of a process that outlives `startsecs`."""
    waits = compute_crash_loop_delays_ms(14)
    assert waits[:EXITS_BEFORE_BACKOFF] == [0] * EXITS_BEFORE_BACKOFF
    assert waits[EXITS_BEFORE_BACKOFF : EXITS_BEFORE_BACKOFF + 4] == [1000, 2000, 4000, 8000]
    assert waits[-1] == WAIT_MS_MAX
    # The first minute has the most starts, and even that number is bounded.
    assert sum(1500 * (n + 1) + sum(waits[: n + 1]) < 60_000 for n in range(14)) <= 12


def test_crash_count_resets_after_stable_run() -> None:
    before = ProcessStartRecord(NOW_MS, ends=40)
    assert compute_next_start_backoff(before, CRASH, Millis(NOW_MS + STABLE_AFTER_MS)).ends == 0


@pytest.mark.parametrize(
    "ending",
    [None, ProcessExit("terminated by SIGKILL", was_asked=False)],
    ids=["unseen", "killed"],
)
def test_killed_process_restarts_without_backoff(ending: ProcessExit | None) -> None:
    """The broker recovers from SIGKILL within a second, however often it happens."""
    before = ProcessStartRecord(NOW_MS, ends=EXITS_BEFORE_BACKOFF)
    after = compute_next_start_backoff(before, ending, Millis(NOW_MS + 100))
    assert (after.ends, after.wait_ms(Millis(NOW_MS + 100))) == (EXITS_BEFORE_BACKOFF, 0)


def test_requested_stop_resets_crash_count() -> None:
    before = ProcessStartRecord(NOW_MS, ends=40)
    asked = ProcessExit("terminated by SIGTERM", was_asked=True)
    assert compute_next_start_backoff(before, asked, Millis(NOW_MS + 100)).ends == 0


def test_process_killed_during_backoff_waits_for_remaining_time() -> None:
    before = ProcessStartRecord(
        Millis(NOW_MS + 30_000), ends=9, words="exit status 1", delayed=True
    )
    killed = ProcessExit("terminated by SIGKILL", was_asked=False)
    assert compute_next_start_backoff(before, killed, NOW_MS) == before


def test_start_record_from_previous_boot_is_ignored() -> None:
    assert (
        compute_next_start_backoff(
            ProcessStartRecord(Millis(NOW_MS + 10**9), ends=50), CRASH, NOW_MS
        ).ends
        == 0
    )


def test_read_last_exits_returns_latest_exit_of_each_process(home: Path) -> None:
    log = home / "supervisord.log"
    log.write_text(
        make_supervisord_log_line("spawned: 'console' with pid 7")
        + make_supervisord_log_line(
            "exited: console (terminated by SIGABRT (core dumped); not expected)"
        )
        + make_supervisord_log_line("spawned: 'console' with pid 8")
        + make_supervisord_log_line("exited: gateway (exit status 0; expected)")
        + make_supervisord_log_line("stopped: renewal-0 (terminated by SIGKILL)")
        + make_supervisord_log_line(
            "gave up: gateway entered FATAL state, too many start retries too quickly"
        )
    )
    assert read_last_exit_of_each_process(log) == {
        "console": ProcessExit("terminated by SIGABRT (core dumped)", was_asked=False),
        "gateway": ProcessExit("exit status 0", was_asked=False),
        "renewal-0": ProcessExit("terminated by SIGKILL", was_asked=True),
    }


def test_unlogged_exit_is_not_attributed_to_earlier_log_entry(home: Path) -> None:
    log = home / "supervisord.log"
    log.write_text(
        make_supervisord_log_line("exited: console (exit status 1; not expected)")
        + make_supervisord_log_line("spawned: 'console' with pid 7")
        + make_supervisord_log_line("spawned: 'console' with pid 8")
    )
    assert read_last_exit_of_each_process(log) == {}


def test_read_last_exits_reads_only_log_tail_and_skips_garbage(home: Path) -> None:
    log = home / "supervisord.log"
    old = make_supervisord_log_line("exited: gateway (exit status 1; not expected)")
    log.write_bytes(
        old.encode()
        + b"\xff\n" * TAIL_BYTES
        + make_supervisord_log_line("exited: a (b; expected)").encode()
    )
    assert read_last_exit_of_each_process(log) == {"a": ProcessExit("b", was_asked=False)}
    assert read_last_exit_of_each_process(home / "nothing.log") == {}


def test_start_history_ignores_damaged_record_and_can_be_reset(home: Path) -> None:
    starts = ProcessStartHistory(home)
    (home / "run" / "starts").mkdir(parents=True)
    (home / "run" / "starts" / "console.json").write_bytes(b'{"due_ms": "soon')
    assert starts.load("console") is None
    starts.save_last_start("console", ProcessStartRecord(1, ends=3))
    assert starts.load("console") == ProcessStartRecord(1, ends=3)
    starts.reset_backoff("console")
    after_reset = starts.load("console")
    assert after_reset is not None
    assert after_reset.ends == 0
    starts.reset_all_backoffs()
    assert starts.load("console") is None


def test_settings_checksum_changes_only_for_modified_section() -> None:
    before, after = (
        compute_settings_section_checksums(Settings()),
        compute_settings_section_checksums(Settings(log=LogSettings(level="debug"))),
    )
    assert {name for name in before if before[name] != after[name]} == {"log"}


def test_process_waits_out_backoff_before_loading_settings_and_exits_on_sigterm(
    home: Path,
) -> None:
    (home / "run").mkdir(exist_ok=True)
    (home / "log").mkdir(exist_ok=True)
    (home / "log" / "supervisord.log").write_text(
        make_supervisord_log_line("exited: console (exit status 1; not expected)")
        + make_supervisord_log_line("spawned: 'console' with pid 8")
    )
    ProcessStartHistory(home).save_last_start(
        "console", ProcessStartRecord(boottime_ms() - 1500, ends=EXITS_BEFORE_BACKOFF + 5)
    )
    code = (
        "from broker.common.runtime.main import run_process\nraise SystemExit(run_process(print))"
    )
    environment = {
        "SUPERVISOR_PROCESS_NAME": "console",
        "PYTHONPATH": str(Path(__file__).parents[4]),
    }
    with subprocess.Popen(
        [sys.executable, "-c", code, str(home / "certmesh.toml")],
        env=environment,
        stderr=subprocess.PIPE,
    ) as process:
        held = eventually(
            lambda: (
                (start := ProcessStartHistory(home).load("console"))
                and start.ends > EXITS_BEFORE_BACKOFF + 5
                and start
            )
        )
        assert isinstance(held, ProcessStartRecord)
        assert held.wait_ms(boottime_ms()) > 20_000
        assert process.poll() is None
        process.terminate()
        assert process.wait(20) == -15
        assert process.stderr is not None
        assert process.stderr.read() == b""  # it never tried to load its settings
