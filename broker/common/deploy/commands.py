"""Run a command that root has recorded, with a fixed environment and a time limit.

Under systemd it runs as a transient unit, because the root helper's own sandbox is too tight for
other programs. The end of that unit also ends whatever the command has started.

`systemd-run` talks to systemd directly unless it is given `--wait` or `--pipe`. Those need the
system bus, which some hosts lack, and which SELinux does not let receive a service's pipes.
"""

import contextlib
import os
import pwd
import select
import shlex
import signal
import subprocess
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

from broker.common import path_checks
from broker.common.clock import monotonic_ms
from broker.common.deploy import lineage, programs
from broker.common.deploy.messages import Destination
from broker.common.deploy.units import ReloadError

OUTPUT_BYTES_MAX = 1 << 20
REASON_LENGTH_MAX = 200
STOP_MS = 5_000
POLL_MS = 50
_MARIADB_SCRIPT = 'if systemctl -q is-active mariadb; then mariadb --skip-ssl -e "{}"; fi'
_CORRECTED_SCRIPTS = {
    _MARIADB_SCRIPT.format("FLUSH SSL"): _MARIADB_SCRIPT.format("FLUSH LOCAL SSL")
}
"""What to run instead of a harmful script that a preset of release 0.4.0 has recorded."""


def run_recorded(destination: Destination) -> None:
    """Run a service's command on the host, with the hook variables that name its copies."""
    directory = destination.directory
    domains = lineage.read_domains(Path(directory)) if directory else ()
    variables = name_copies(directory) | {"RENEWED_DOMAINS": " ".join(domains)}
    command = [_CORRECTED_SCRIPTS.get(word, word) for word in destination.command]
    if problem := programs.find_problem(command):
        raise ReloadError(f"root did not run the command, because {problem}")
    run(command, destination.timeout_ms, variables)


def name_copies(directory: str) -> dict[str, str]:
    return {
        "CERTMESH_LIVE_DIR": directory,
        "RENEWED_LINEAGE": directory,
        "CERTMESH_KEY": f"{directory}/key.pem",
        "CERTMESH_CHAIN": f"{directory}/chain.pem",
        "CERTMESH_FULLCHAIN": f"{directory}/fullchain.pem",
    }


def has_systemd() -> bool:
    """Return whether this process can start a transient unit."""
    return os.geteuid() == 0 and path_checks.is_dir(Path("/run/systemd/system"))


class _Outcome(NamedTuple):
    """`status` is an exit status, or the signal that ended the command."""

    status: str
    output: bytes
    errors: bytes


def run(
    command: Sequence[str],
    timeout_ms: int,
    variables: Mapping[str, str],
    *,
    keep_children: bool = False,
    is_query: bool = False,
) -> bytes:
    """Return a command's output, or raise `ReloadError` without its possibly secret arguments.

    systemd logs nothing about a command that `is_query`, unless that fails.
    """
    name = Path(command[0]).name
    started_ms = monotonic_ms()
    environment = {"PATH": programs.PATH, "HOME": pwd.getpwuid(0).pw_dir, **variables}
    try:
        if has_systemd():
            properties = [f"KillMode={'process' if keep_children else 'control-group'}"]
            properties += ["LogLevelMax=notice"] if is_query else []
            done = _run_in_unit(command, timeout_ms, environment, properties)
        else:
            done = _run_as_child(command, timeout_ms, environment)
    except OSError as error:
        raise ReloadError(f"cannot run {name}: {error}") from None
    if done.status == "0":
        return done.output
    if monotonic_ms() - started_ms >= timeout_ms:
        raise ReloadError(f"{name} did not finish within {timeout_ms / 1000:g} s (--hook-timeout)")
    reason = _get_last_line(done.errors or done.output)
    raise ReloadError(f"{name} exited with status {done.status}: {reason}")


def _get_last_line(output: bytes) -> str:
    line = output.decode(errors="replace").strip().rpartition("\n")[2]
    return "".join(filter(str.isprintable, line[:REASON_LENGTH_MAX])) or "no output"


def _run_as_child(
    command: Sequence[str], timeout_ms: int, environment: Mapping[str, str]
) -> _Outcome:
    with _start(command, environment) as process:
        output, errors = _read_until_exit(process, timeout_ms)
    return _Outcome(str(process.returncode), output, errors)


def _run_in_unit(
    command: Sequence[str],
    timeout_ms: int,
    environment: Mapping[str, str],
    properties: Sequence[str],
) -> _Outcome:
    """Run a command as a oneshot unit, which reports through FIFOs that only root can open.

    Unlike files, FIFOs cannot fill /run. The arguments are in a script, because any user can read
    a unit's properties.
    """
    name = Path(command[0]).name
    deadline_ms = monotonic_ms() + timeout_ms
    with contextlib.ExitStack() as stack:
        directory = Path(stack.enter_context(TemporaryDirectory(prefix="certmesh.", dir="/run")))
        fifos = [stack.enter_context(_open_fifo(directory / n)) for n in ("status", "out", "err")]
        script = f"exec {shlex.join(command)} >{directory}/out 2>{directory}/err\n"
        (directory / "start").write_bytes(os.fsencode(script))
        (directory / "finish").write_text(f'printf %s "$EXIT_STATUS" >{directory}/status\n')
        starter = [
            *("systemd-run", "--service-type=oneshot", "--collect", "--quiet"),
            f"--description=Certificate deployment ({name})",
            f"--property=TimeoutStartSec={timeout_ms}ms",
            f"--property=TimeoutStopSec={STOP_MS}ms",
            *(f"--property={one}" for one in properties),
            # How the engines report a removed container, which is no error for the journal.
            "--property=SuccessExitStatus=1 125",
            f"--property=ExecStopPost=/bin/sh {directory}/finish",
            *(f"--setenv={key}={value}" for key, value in environment.items()),
            *("--", "/bin/sh", f"{directory}/start"),
        ]
        with _start(starter, environment) as process:
            tails = _read_until_exit(process, timeout_ms + 2 * STOP_MS, fifos)
    _, complaint, status, output, errors = tails
    if not status:
        raise ReloadError(f"systemd did not run {name} to its end: {_get_last_line(complaint)}")
    # A command may exit cleanly when its time limit ends it.
    was_ended = status == b"0" and process.returncode != 0 and monotonic_ms() >= deadline_ms
    return _Outcome("TERM" if was_ended else status.decode(), output, errors)


@contextlib.contextmanager
def _open_fifo(path: Path) -> Iterator[int]:
    os.mkfifo(path, 0o600)
    descriptor = os.open(path, os.O_RDWR)  # does not wait for a writer
    try:
        yield descriptor
    finally:
        os.close(descriptor)


def _start(command: Sequence[str], environment: Mapping[str, str]) -> subprocess.Popen[bytes]:
    return subprocess.Popen(  # noqa: S603 (from a file that only root can write)
        command,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        cwd="/",
        env=environment,
        start_new_session=True,
    )


def _read_until_exit(
    process: subprocess.Popen[bytes], timeout_ms: int, fifos: Sequence[int] = ()
) -> list[bytes]:
    """Return the ends of stdout, stderr and each FIFO, and kill a process that takes too long.

    This does not wait for the end of the output, which a child may keep open after the exit.
    """
    deadline_ms = monotonic_ms() + timeout_ms
    pipes = [pipe.fileno() for pipe in (process.stdout, process.stderr) if pipe]
    tails = dict.fromkeys((*pipes, *fifos), b"")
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
    if process.poll() is None:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
    return list(tails.values())
