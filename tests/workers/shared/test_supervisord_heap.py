"""Tests that a child shares the prepared heap. `make test-nodes` runs them on Python 3.15."""

import json
import os
import subprocess
import sys
from typing import Any

import pytest

from workers.shared.supervisord import heap

pytestmark = pytest.mark.skipif(not heap._is_tested_build(), reason="no heap sharing on this build")
WHOLE_HEAP_KB = 10_000
"""A little less than the size of the probe's objects."""


def run_probe(mode: str, **environment: str) -> dict[str, Any]:
    done = subprocess.run(
        [sys.executable, "-m", "tests.workers.shared.heap_probe", mode],
        env={**os.environ, **environment},
        capture_output=True,
        text=True,
        check=False,
        timeout=120,
    )
    assert (done.returncode, done.stderr) == (0, "")
    observed: dict[str, Any] = json.loads(done.stdout)
    return observed


@pytest.fixture(scope="module")
def shared() -> dict[str, Any]:
    return run_probe("share")


def test_child_copies_no_pages_by_reading_objects(shared: dict[str, Any]) -> None:
    assert shared["sharing"] == "active"
    assert shared["reading_kb"] < WHOLE_HEAP_KB / 10


def test_child_allocates_outside_the_shared_pages(shared: dict[str, Any]) -> None:
    assert shared["allocating_kb"] < WHOLE_HEAP_KB / 5
    assert shared["filling_kb"] < WHOLE_HEAP_KB / 5


def test_child_copies_few_pages_by_first_using_classes_and_modules(shared: dict[str, Any]) -> None:
    """The classes take 7 MB, and the first pages of the modules' globals 4 MB."""
    assert shared["classes_kb"] < 1000
    assert shared["modules_kb"] < 2000


def test_new_objects_live_exactly_as_long_as_a_preloaded_container_holds_them(
    shared: dict[str, Any],
) -> None:
    """A key that a broker drops must still be freed."""
    assert shared["kept_alive"] == shared["freed"] == [True, True]


@pytest.mark.parametrize(
    ("mode", "sharing"),
    [
        ("no-share", "disabled"),
        ("untested", "unsupported"),
        ("broken-setter", "self_check_failed"),
    ],
)
def test_heap_is_left_alone(mode: str, sharing: str) -> None:
    observed = run_probe(mode)
    assert observed["sharing"] == sharing
    assert observed["reading_kb"] > WHOLE_HEAP_KB
    assert observed["filling_kb"] < 100


@pytest.mark.parametrize("allocator", ["malloc", "debug"])
def test_filling_gaps_wastes_no_memory_with_another_allocator(allocator: str) -> None:
    assert run_probe("share", PYTHONMALLOC=allocator)["filling_kb"] < WHOLE_HEAP_KB / 5
