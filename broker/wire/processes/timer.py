"""JSON input and output of `certmesh sync`'s subprocess, for nodes that run from a timer."""

import msgspec

from broker.wire.monitoring.problems import Problem

INTERVAL_VARIABLE = "TIMER_INTERVAL_S"
"""The environment variable that tells the heartbeat worker the time until the next run."""
RUN_VARIABLE = "TIMER_RUN_HOME"
"""Tells a certmesh command that it was started by a hook during a run of the node in this home."""
API_REQUEST_FILE = "api-requested"
"""Such a command creates this file in the run directory, and the run then starts the admin API."""
INTERVAL_S_MAX = 86_400


class SyncParameters(msgspec.Struct, frozen=True):
    """Input of a run. With `serve`, the node then answers its admin API until stdin closes."""

    every_s: int
    timeout_ms: int
    serve: bool = False


class SyncResult(msgspec.Struct, frozen=True):
    """Result of a run. `reached` says whether a CA key holder answered."""

    reached: bool
    attention: tuple[Problem, ...] = ()
