"""`up --wait-for-mesh`: keep a container with an empty volume alive until it has a mesh.

It never creates a CA. A missing volume would silently produce a new root, and the passphrase would
end up in the container's log.
"""

import contextlib
import fcntl
import os
import select
import subprocess
import sys
from pathlib import Path

import msgspec

from broker.cli.context import CLIContext
from broker.cli.terminal import user_input
from broker.common import path_checks, sentences
from broker.common.clock import boottime_ms
from broker.common.errors import MeshError
from broker.common.runtime.exit_codes import Exit
from broker.common.runtime.signals import StopSignal
from broker.wire.monitoring.problems import ProblemCode
from broker.wire.processes.helper_error import HelperProcessErrorOutput

INVITE_FILE_VARIABLE = "CERTMESH_INVITE_FILE"
POLL_INTERVAL_MS = 250
JOIN_RETRY_MS = 10_000
INVITE_BYTES_MAX = 1 << 20
FINAL_STATUSES = frozenset({Exit.FAILED, Exit.USAGE, Exit.NO_MESH, Exit.REFUSED, Exit.SETTINGS})

Attempt = tuple[bytes, str]
"""The contents of the invite file, and the host name."""


def wait_until_node_belongs_to_mesh(ctx: CLIContext) -> bool:
    """Wait until `init`, `join` or a restore has completed. Return False if asked to stop."""
    if _is_mesh_membership_complete(ctx):
        return True
    invite_file = os.environ.get(INVITE_FILE_VARIABLE, "")
    join_due_ms = 0
    refused: Attempt | None = None
    with StopSignal() as stop:  # PID 1 ignores every signal that it has no handler for
        ctx.screen.print_note(
            t"waiting for a mesh in {ctx.home}; run {ctx.format_command('init NAME')} or "
            t"{ctx.format_command('join INVITE')}"
        )
        while not _is_mesh_membership_complete(ctx):
            if invite_file and boottime_ms() >= join_due_ms:
                attempt = _prepare_attempt(ctx, Path(invite_file))
                if attempt and attempt != refused and _join_is_refused(ctx, attempt[0]):
                    refused = attempt
                    ctx.screen.print_note(f"not trying again until {invite_file} changes")
                join_due_ms = boottime_ms() + JOIN_RETRY_MS
            if select.select([stop], [], [], POLL_INTERVAL_MS / 1000)[0] and stop.requested():
                return False
    return True


def _is_mesh_membership_complete(ctx: CLIContext) -> bool:
    """Return whether the node has a membership, and the broker that wrote it has finished."""
    ctx.invalidate_settings()
    try:
        paths = ctx.paths
        if not path_checks.exists(paths.membership):
            return False
    except MeshError:
        return path_checks.exists(ctx.settings_file)  # `up` reports what is wrong with it
    try:
        with paths.lock.open("rb") as lock:
            fcntl.flock(lock, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except FileNotFoundError:
        return True
    except BlockingIOError:
        return path_checks.exists(paths.api_socket)  # a running node, which `up` reports
    return True


def _prepare_attempt(ctx: CLIContext, invite_file: Path) -> Attempt | None:
    try:
        with user_input.open_stream(invite_file) as invite:
            return invite.read(INVITE_BYTES_MAX), os.uname().nodename
    except user_input.UnreadableError as error:
        ctx.screen.warn(
            ProblemCode.INVITE_FILE_UNREADABLE,
            f"{INVITE_FILE_VARIABLE}: {error.message}",
        )
        return None


def _join_is_refused(ctx: CLIContext, invite: bytes) -> bool:
    """Run `join`, log its error, and return whether the same attempt would fail again."""
    command = [sys.executable, "-P", "-m", "broker.cli", "--home", str(ctx.home), "--json"]
    done = subprocess.run(  # noqa: S603 (our own interpreter)
        [*command, "join", "-"], input=invite, stdout=subprocess.PIPE, check=False
    )
    if done.returncode == Exit.OK:
        ctx.screen.print_note("joined the mesh")
    with contextlib.suppress(msgspec.DecodeError):  # it has joined, is waiting or was killed
        error = msgspec.json.decode(done.stdout, type=HelperProcessErrorOutput)
        ctx.screen.print_note(
            sentences.join("; ", filter(None, (f"cannot join: {error.detail}", error.marked_hint)))
        )
        return done.returncode in FINAL_STATUSES and not error.to_exception().retryable
    return False
