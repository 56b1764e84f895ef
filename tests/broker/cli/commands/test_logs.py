"""`certmesh logs`."""

import json
from pathlib import Path

import pytest

from broker.common.log_reader import LogReader
from broker.common.runtime.exit_codes import Exit
from broker.common.runtime.paths import Paths
from tests.support.cli.cli_runner import Certmesh


def make_line(second: int, event: str, level: str = "info", **fields: str) -> str:
    at = f"2020-01-01T00:00:{second:02}.000Z"
    return json.dumps({"ts": at, "level": level, "event": event, **fields}) + "\n"


@pytest.fixture
def log(paths: Paths) -> Path:
    paths.log.mkdir(exist_ok=True)
    (paths.log / "broker.log.1").write_text(make_line(1, "rotated"))
    (paths.log / "broker.log").write_text(make_line(3, "third", "warning", host="\x1b[2J"))
    (paths.log / "renewal-0.log").write_text(make_line(2, "second") + "cannot start\n")
    paths.settings.write_text("[not toml")
    return paths.log


@pytest.mark.usefixtures("log")
@pytest.mark.parametrize(
    ("words", "expected"),
    [
        ("", ["rotated", "second", "third", "cannot start"]),
        ("-n 2", ["third", "cannot start"]),
        ("-n 0", []),
        ("renewal", ["second", "cannot start"]),
        ("broker --level warning", ["third"]),
    ],
)
def test_logs_are_merged_by_time_and_filtered(
    words: str, expected: list[str], certmesh: Certmesh
) -> None:
    lines = certmesh("logs", *words.split(), "--json").out.splitlines()
    assert [json.loads(line)["message"] for line in lines] == expected


@pytest.mark.usefixtures("log")
def test_logs_escape_control_characters_and_reject_unknown_programs(certmesh: Certmesh) -> None:
    assert r"third  host=\x1b[2J" in certmesh("logs").out
    result = certmesh("logs", "nginx")
    assert (result.status, "broker, renewal" in result.err) == (Exit.FAILED, True)


def test_following_loses_no_line_to_a_partial_write_or_a_rotation(log: Path) -> None:
    file = log / "broker.log"
    reader = LogReader(file)
    reader.read_tail(4096)
    with file.open("a", buffering=1) as writer:
        writer.write(make_line(4, "before")[:20])
        writer.flush()
        assert reader.read_new_entries() == []
        writer.write(make_line(4, "before")[20:])
    file.replace(log / "broker.log.1")
    file.write_text(make_line(5, "after"))
    assert [entry.message for entry in reader.read_new_entries()] == ["before", "after"]
    assert reader.read_new_entries() == []
