"""Define fuzz targets and enforce their limits on errors, CPU time and memory.

A target takes untrusted bytes from a peer, a file or a user, and either returns or raises one of
its expected errors. Anything else is a bug: a crash, another exception, more than `CPU_MS_MAX` of
CPU time, or more than `PEAK_BYTES_MAX` of memory.
"""

import time
import tracemalloc
from collections.abc import Callable
from dataclasses import dataclass
from typing import Literal

from broker.common.errors import MeshError

Form = Literal["bytes", "text", "json", "msgpack", "http"]

CPU_MS_MAX = 50
PEAK_BYTES_MAX = 16 * 1024 * 1024
TRIES = 4
"""The first call imports modules and fills caches, and garbage collection can slow any call."""

ALWAYS_BUGS = (RecursionError, MemoryError, AssertionError, UnicodeError, OverflowError)
"""These are always bugs, even if they subclass an expected error such as `ValueError`."""


@dataclass(frozen=True, slots=True)
class FuzzTarget:
    """One entry point for untrusted input.

    Attributes:
        name: The name used on the command line and in `corpus/`.
        run: The function that processes the input.
        seeds: Returns valid inputs to mutate.
        form: The input format, for structure-aware edits.
        expected_errors: The exceptions that `run` may raise.
        bytes_max: The largest input that can reach this entry point.
        cpu_ms_max: The CPU limit, raised for targets that do expensive work.
    """

    name: str
    run: Callable[[bytes], object]
    seeds: Callable[[], tuple[bytes, ...]]
    form: Form = "bytes"
    expected_errors: tuple[type[Exception], ...] = (MeshError,)
    bytes_max: int = 1_048_576
    cpu_ms_max: int = CPU_MS_MAX


def run_fuzz_target(target: FuzzTarget, data: bytes, *, slower: int = 1) -> None:
    """Run the target on `data`, ignoring its expected errors and propagating all others.

    Args:
        target: The target to run.
        data: The input.
        slower: A multiplier for the CPU limit, to allow for instrumentation.

    Raises:
        AssertionError: Every attempt exceeded the CPU limit.
    """
    cpu_ms_max = target.cpu_ms_max * slower
    spent: list[float] = []
    while not spent or (len(spent) < TRIES and spent[-1] > cpu_ms_max):
        began = time.thread_time_ns()
        _run_ignoring_expected_errors(target, data)
        spent.append((time.thread_time_ns() - began) / 1e6)
    assert min(spent) <= cpu_ms_max, f"{target.name}: {min(spent):.0f} ms of CPU"


def measure_peak_memory_bytes(target: FuzzTarget, data: bytes) -> int:
    """Return the target's peak memory use while it processes `data`."""
    tracemalloc.start()
    try:
        _run_ignoring_expected_errors(target, data)
        return tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()


def _run_ignoring_expected_errors(target: FuzzTarget, data: bytes) -> None:
    try:
        target.run(data)
    except Exception as error:
        if isinstance(error, target.expected_errors) and not isinstance(error, ALWAYS_BUGS):
            return
        error.add_note(f"target {target.name}, {len(data)} bytes, hex: {data[:4096].hex()}")
        raise
