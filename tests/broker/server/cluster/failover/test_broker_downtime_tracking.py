"""The last tick, from which a restarted broker computes how long it was down."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from broker.common.runtime import last_tick
from broker.common.units import Millis


def test_last_tick_file_is_overwritten_in_place(home: Path) -> None:
    """The file is written every second, and truncating it each time would wear out an SD card."""
    path = home / last_tick.FILE_NAME
    last_tick.record(home, Millis(9_000))
    before = path.stat()
    last_tick.record(home, Millis(10_000))
    assert last_tick.read_downtime_ms(home, Millis(10_750)) == 750
    assert (path.stat().st_ino, path.stat().st_size) == (before.st_ino, before.st_size)


def test_downtime_is_unknown_when_last_tick_file_cannot_be_written(home: Path) -> None:
    last_tick.record(home / "gone", Millis(1))
    assert last_tick.read_downtime_ms(home / "gone", Millis(2)) is None


@pytest.fixture
def shared_page() -> Iterator[last_tick.SharedPage]:
    """The page that a broker inherits from supervisord."""
    last_tick.shared_page.map()
    yield last_tick.shared_page
    last_tick.shared_page.unmap()


@pytest.mark.usefixtures("shared_page")
def test_ticks_go_to_the_shared_page_and_count_only_for_their_own_node(home: Path) -> None:
    assert last_tick.read_downtime_ms(home, Millis(9_000)) is None
    last_tick.record(home, Millis(10_000))
    assert not (home / last_tick.FILE_NAME).exists()
    assert last_tick.read_downtime_ms(home, Millis(10_750)) == 750
    assert last_tick.read_downtime_ms(home / "other", Millis(10_750)) is None


def test_new_supervisord_knows_only_the_tick_that_was_flushed(
    home: Path, shared_page: last_tick.SharedPage
) -> None:
    """The downtime may be overestimated, which makes the primary ask its peers, but never less."""
    last_tick.record(home, Millis(10_000))
    last_tick.flush(home)
    last_tick.record(home, Millis(50_000))
    assert last_tick.read_downtime_ms(home, Millis(51_000)) == 1_000
    shared_page.unmap()
    shared_page.map()
    assert last_tick.read_downtime_ms(home, Millis(51_000)) == 41_000
