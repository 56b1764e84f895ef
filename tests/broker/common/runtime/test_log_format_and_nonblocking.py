"""Log line format, escaping of untrusted values, and logging that never blocks."""

import fcntl
import logging
import os
import pty
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgspec
import pytest

from broker.common.runtime.log_events import ERROR_EVENTS, WARNING_EVENTS, EventName
from broker.common.runtime.logfile import LogFile
from broker.common.runtime.logs import VALUE_CHARACTERS_MAX, log, log_crash, setup_logs
from broker.common.settings.sections import LogSettings, NodeSettings, Settings


class FilenoOnlyStream:
    """A log stream that provides only `fileno()`."""

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor

    def fileno(self) -> int:
        """Return the descriptor."""
        return self._descriptor


@pytest.fixture(autouse=True)
def _restore_logging_config() -> Iterator[None]:
    root, ours = logging.getLogger(), logging.getLogger("certmesh")
    before = root.handlers[:], root.level, ours.level, logging.raiseExceptions
    yield
    root.handlers[:], root.level, ours.level, logging.raiseExceptions = before


@pytest.fixture
def small_log_pipe() -> Iterator[tuple[int, int]]:
    """A pipe like the one that supervisord reads, with the smallest possible buffer."""
    reader, writer = os.pipe()
    fcntl.fcntl(writer, fcntl.F_SETPIPE_SZ, 4096)
    os.set_blocking(reader, False)
    yield reader, writer
    os.close(reader)
    os.close(writer)


def _set_up_logging(form: str, target: int, level: str = "info") -> None:
    settings = Settings(node=NodeSettings(name="atlas"), log=LogSettings(level=level, format=form))  # type: ignore[arg-type]  # literals
    setup_logs(settings, "hooks", stream=FilenoOnlyStream(target))


def _read_json_lines(reader: int) -> list[dict[str, Any]]:
    return [msgspec.json.decode(line) for line in os.read(reader, 1_000_000).splitlines()]


def test_json_line_has_documented_fields_in_order(
    small_log_pipe: tuple[int, int],
) -> None:
    _set_up_logging("json", small_log_pipe[1])

    log(EventName.HOOK_FAILED, hook="nginx", exit=1, term=3, request_id=b"\x01\xff")

    (line,) = _read_json_lines(small_log_pipe[0])
    head = ["ts", "level", "event", "node", "worker", "pid", "request_id", "term", "hook", "exit"]
    assert list(line) == head
    assert line["level"] == "warning"
    assert line["event"] == "hook.failed"
    assert (line["node"], line["worker"], line["pid"]) == ("atlas", "hooks", os.getpid())
    assert line["request_id"] == "01ff"
    assert line["ts"].endswith("Z")


def test_worker_field_comes_from_supervisor_process_name(
    small_log_pipe: tuple[int, int], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("SUPERVISOR_PROCESS_NAME", "renewal-1")
    _set_up_logging("json", small_log_pipe[1])

    log(EventName.PROCESS_READY)

    assert _read_json_lines(small_log_pipe[0])[0]["worker"] == "renewal-1"


@pytest.mark.parametrize("form", ["json", "console"])
@pytest.mark.parametrize(
    "hostile", ["a\nb", "a\r\x1b[2Jb", "a\u2028b", "a\u202eb", "a\x00b", "a\x9bb"]
)
def test_untrusted_value_cannot_forge_log_line(
    small_log_pipe: tuple[int, int], form: str, hostile: str
) -> None:
    """Newlines, escape sequences, separators and bidi controls are escaped."""
    _set_up_logging(form, small_log_pipe[1])

    log(EventName.JOIN_REFUSED, host=hostile)

    text = os.read(small_log_pipe[0], 65536).decode()
    assert text.endswith("\n")
    assert text[:-1].isprintable()
    assert "\\" in text


def test_long_value_is_truncated(small_log_pipe: tuple[int, int]) -> None:
    _set_up_logging("json", small_log_pipe[1])

    log(EventName.JOIN_REFUSED, host="x" * 100_000)

    assert len(_read_json_lines(small_log_pipe[0])[0]["host"]) == VALUE_CHARACTERS_MAX


def test_full_pipe_does_not_block_and_next_line_counts_lost_lines(
    small_log_pipe: tuple[int, int],
) -> None:
    """A stopped supervisord must not stall the CA."""
    _set_up_logging("json", small_log_pipe[1])

    for _ in range(500):
        log(EventName.PEER_REACHED, host="pi-4")
    arrived = len(os.read(small_log_pipe[0], 1_000_000).splitlines())
    log(EventName.PEER_REACHED, host="pi-4")

    assert 0 < arrived < 500
    assert _read_json_lines(small_log_pipe[0])[-1]["lost"] == 500 - arrived


def test_line_after_partial_write_starts_on_new_line(small_log_pipe: tuple[int, int]) -> None:
    _set_up_logging("json", small_log_pipe[1])

    log_crash(RuntimeError("x" * 12_000))
    torn = os.read(small_log_pipe[0], 1_000_000)
    log(EventName.PROCESS_READY)

    assert not torn.endswith(b"\n")
    blank, whole = os.read(small_log_pipe[0], 1_000_000).splitlines()
    assert blank == b""
    assert msgspec.json.decode(whole)["event"] == "process.ready"


def test_logging_to_full_disk_does_not_raise() -> None:
    with Path("/dev/full").open("wb") as full:
        _set_up_logging("json", full.fileno())
        log(EventName.PROCESS_READY)


def test_auto_format_uses_console_format_on_terminal() -> None:
    master, slave = pty.openpty()
    try:
        _set_up_logging("auto", slave)
        log(EventName.HOOK_FAILED, host="pi-4", hook="nginx", exit=1, took="0.4 s")
        text = os.read(master, 65536).decode().rstrip()
    finally:
        os.close(master)
        os.close(slave)

    assert text[8:] == ' WARN  hooks     hook.failed  host=pi-4 hook=nginx exit=1 took="0.4 s"'


def test_lines_below_log_level_are_dropped(small_log_pipe: tuple[int, int]) -> None:
    _set_up_logging("json", small_log_pipe[1], level="info")

    log(EventName.PEER_REACHED, level="debug", host="pi-4")
    log(EventName.PEER_REACHED, host="nas")

    assert [line["host"] for line in _read_json_lines(small_log_pipe[0])] == ["nas"]


def test_library_warnings_use_same_format_and_library_info_is_dropped(
    small_log_pipe: tuple[int, int],
) -> None:
    _set_up_logging("json", small_log_pipe[1])

    logging.getLogger("zeroconf").warning("bad\npacket %s", "x")
    logging.getLogger("zeroconf").info("chatter")

    (line,) = _read_json_lines(small_log_pipe[0])
    assert (line["event"], line["library"]) == ("library.spoke", "zeroconf")
    assert line["text"] == "bad\\npacket x"


def test_crash_is_logged_with_traceback(small_log_pipe: tuple[int, int]) -> None:
    _set_up_logging("json", small_log_pipe[1])

    log_crash(RuntimeError("boom"))

    (line,) = _read_json_lines(small_log_pipe[0])
    assert line["event"] == "process.crashed"
    assert "RuntimeError: boom" in line["traceback"]


def test_event_names_have_noun_dot_verb_form() -> None:
    for event in EventName:
        noun, _, verb = event.value.partition(".")
        assert noun.isalpha()
        assert verb.replace("_", "").isalpha()
    assert not ERROR_EVENTS & WARNING_EVENTS


def test_log_file_rotates_and_keeps_one_backup(home: Path) -> None:
    path = home / "watchdog.log"
    target = LogFile(path, bytes_max=2000)
    setup_logs(Settings(), "watchdog", stream=target)

    for _ in range(100):
        log(EventName.WORKER_RESTARTED, program="console")
    target.close()

    assert sorted(entry.name for entry in home.iterdir()) == ["watchdog.log", "watchdog.log.1"]
    assert path.stat().st_size < 2500
    assert path.stat().st_mode & 0o777 == 0o600
