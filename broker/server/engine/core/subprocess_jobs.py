"""Run long jobs in a subprocess, so that they do not compete with the loop for the GIL."""

import subprocess
import sys

import msgspec

from broker.common.errors import InternalError, StorageError
from broker.common.runtime.paths import Paths
from broker.wire.processes.helper_error import HelperProcessErrorOutput


def run_broker_subcommand(
    paths: Paths, subcommand: str, params: bytes, activity: str, timeout_s: int
) -> bytes:
    """Run `python -m broker SUBCOMMAND` and return its output.

    This blocks, so call it in a thread.

    Args:
        paths: This node's paths.
        subcommand: The one-shot subcommand to run.
        params: Its standard input.
        activity: Describes the job in the timeout error.
        timeout_s: How long the subprocess may run.

    Raises:
        MeshError: The error that the subcommand reported, or a timeout.
    """
    try:
        process = subprocess.run(  # noqa: S603 (our own interpreter and module)
            [sys.executable, "-P", "-m", "broker", subcommand, str(paths.settings)],
            input=params,
            capture_output=True,
            check=False,
            timeout=timeout_s,
        )
    except subprocess.TimeoutExpired:
        # A hung network share must not block all later runs.
        raise StorageError(
            f"{activity} timed out after {timeout_s // 60} minutes",
            hint="check that directory for a hung network share or a full disk",
        ) from None
    if process.returncode == 0:
        return process.stdout
    try:
        error = msgspec.json.decode(process.stdout, type=HelperProcessErrorOutput)
    except msgspec.MsgspecError, ValueError:
        stderr = process.stderr.decode(errors="replace")[-500:]
        raise InternalError(
            f"the {subcommand} subcommand exited with status {process.returncode}: {stderr}"
        ) from None
    raise error.to_exception()
