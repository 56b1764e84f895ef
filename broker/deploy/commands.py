"""Run a command that root has recorded, with a fixed environment and a time limit.

Under systemd it runs as a transient unit, because the root helper's own sandbox is too tight for
other programs. The end of that unit also ends whatever the command has started.
"""

import contextlib
import os
import pwd
import select
import signal
import subprocess
from collections.abc import Mapping, Sequence
from pathlib import Path

from broker.clock import monotonic_ms
from broker.deploy import programs
from broker.deploy.messages import Destination
from broker.deploy.units import ReloadError

OUTPUT_BYTES_MAX, REASON_LENGTH_MAX = 1 << 20, 200
STOP_MS, POLL_MS = 5_000, 50
_MARIADB_SCRIPT = 'if systemctl -q is-active mariadb; then mariadb --skip-ssl -e "{}"; fi'
_CORRECTED_SCRIPTS = {
    _MARIADB_SCRIPT.format("FLUSH SSL"): _MARIADB_SCRIPT.format("FLUSH LOCAL SSL")
}
"""What to run instead of a harmful script that a preset of release 0.4.0 has recorded."""


def run_recorded(destination: Destination) -> None:
    """Run a service's command on the host, with the hook variables that name its copies."""
    directory = destination.directory
    variables = {
        "CERTMESH_LIVE_DIR": directory,
        "RENEWED_LINEAGE": directory,
        "CERTMESH_KEY": f"{directory}/key.pem",
        "CERTMESH_CHAIN": f"{directory}/chain.pem",
        "CERTMESH_FULLCHAIN": f"{directory}/fullchain.pem",
    }
    command = [_CORRECTED_SCRIPTS.get(word, word) for word in destination.command]
    if problem := programs.find_problem(command):
        raise ReloadError(f"root did not run the command, because {problem}")
    run(command, destination.timeout_ms, variables)


def has_systemd() -> bool:
    """Return whether this process can start a transient unit."""
    return os.geteuid() == 0 and Path("/run/systemd/system").is_dir()


def run(
    command: Sequence[str],
    timeout_ms: int,
    variables: Mapping[str, str],
    *,
    keep_children: bool = False,
) -> bytes:
    """Return a command's output, or raise `ReloadError` without its possibly secret arguments."""
    name, limit_ms = Path(command[0]).name, timeout_ms
    environment = {"PATH": programs.PATH, "HOME": pwd.getpwuid(0).pw_dir, **variables}
    if has_systemd():
        command = _wrap_in_unit(command, timeout_ms, environment, keep_children=keep_children)
        limit_ms += 2 * STOP_MS
    started_ms = monotonic_ms()
    try:
        process = subprocess.Popen(  # noqa: S603 (from a file that only root can write)
            command,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            cwd="/",
            env=environment,
            start_new_session=True,
        )
    except OSError as error:
        raise ReloadError(f"cannot run {command[0]}: {error.strerror}") from None
    with process:
        output, errors = _read_until_exit(process, started_ms + limit_ms)
        if process.poll() is None:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
    if process.returncode == 0:
        return output
    if monotonic_ms() - started_ms >= timeout_ms:
        raise ReloadError(f"{name} did not finish within {timeout_ms / 1000:g} s (--hook-timeout)")
    line = (errors or output).decode(errors="replace").strip().rpartition("\n")[2]
    reason = "".join(filter(str.isprintable, line[:REASON_LENGTH_MAX]))
    raise ReloadError(f"{name} exited with status {process.returncode}: {reason or 'no output'}")


def _wrap_in_unit(
    command: Sequence[str], timeout_ms: int, environment: Mapping[str, str], *, keep_children: bool
) -> list[str]:
    return [
        *("systemd-run", "--wait", "--pipe", "--collect", "--quiet"),
        f"--description=Certificate deployment ({Path(command[0]).name})",
        f"--property=RuntimeMaxSec={timeout_ms}ms",
        f"--property=TimeoutStopSec={STOP_MS}ms",
        f"--property=KillMode={'process' if keep_children else 'control-group'}",
        *(f"--setenv={key}={value}" for key, value in environment.items()),
        *("--", command[0]),
        *(word.replace("$", "$$") for word in command[1:]),  # systemd expands variables
    ]


def _read_until_exit(process: subprocess.Popen[bytes], deadline_ms: int) -> list[bytes]:
    """Return the ends of stdout and stderr, which a child may keep open after the exit."""
    tails = {pipe.fileno(): b"" for pipe in (process.stdout, process.stderr) if pipe}
    poller = select.poll()
    for descriptor in tails:
        poller.register(descriptor, select.POLLIN)
    has_exited = False
    while not has_exited and monotonic_ms() < deadline_ms:
        has_exited = process.poll() is not None
        for descriptor, _ in poller.poll(0 if has_exited else POLL_MS):
            if chunk := os.read(descriptor, OUTPUT_BYTES_MAX):
                tails[descriptor] = (tails[descriptor] + chunk)[-OUTPUT_BYTES_MAX:]
            else:
                poller.unregister(descriptor)
    return list(tails.values())
