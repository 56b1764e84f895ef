"""What a node costs the machine that it runs on: memory at rest, processor time of its start."""

import threading

from bench.family import busy_s, cpu_s, own_mb, pss_mb, written_mb
from bench.pair import Box, members_in_turn
from bench.report import Result, result

RESTED_S = 15.0
"""Until the first beats, lists and bundles came."""
WATCHED_S = 30.0
"""Twice the time after which a primary writes down whom it has heard."""
DAY_S = 86_400


def measure() -> list[Result]:
    """Return memory of a primary and of plain members, and what a start takes."""
    primary, member, starts, rests = [], [], [], []
    notes: list[str] = []
    writes = []
    with members_in_turn() as (atlas, members):
        for box in members:
            starts.append(cpu_s(_supervisor(box)))
            threading.Event().wait(RESTED_S)
            primary.append(pss_mb(_supervisor(atlas)))
            member.append(pss_mb(_supervisor(box)))
            notes = [_each(_supervisor(one)) for one in (atlas, box)]
            percent, daily_mb = _at_rest(_supervisor(atlas))
            rests.append(percent)
            writes.append(daily_mb)
    return [
        result("node_pss_mb", primary, unit="MB", better="lower", target=140, note=notes[0]),
        result("member_pss_mb", member, unit="MB", better="lower", target=100, note=notes[1]),
        result("start_cpu_s", starts, unit="s", better="lower", target=1.2, note="a member"),
        result("rest_cpu_percent", rests, unit="%", better="lower", note="a primary, of one core"),
        result("rest_written_mb", writes, unit="MB", better="lower", note="a primary, in a day"),
    ]


def _at_rest(supervisor: int) -> tuple[float, float]:
    """Return the percent of a core that a node without work takes, and its writes of a day."""
    busy, written = busy_s(supervisor), written_mb(supervisor)
    threading.Event().wait(WATCHED_S)
    busy, written = busy_s(supervisor) - busy, written_mb(supervisor) - written
    return busy / WATCHED_S * 100, written / WATCHED_S * DAY_S


def _each(supervisor: int) -> str:
    """Return what each program adds to the memory that all share."""
    own = ", ".join(f"{name} {size:.0f}" for name, size in own_mb(supervisor))
    return f"{RESTED_S:.0f} s after the start; not shared: {own}"


def _supervisor(box: Box) -> int:
    return int((box.paths.run / "supervisord.pid").read_text())
