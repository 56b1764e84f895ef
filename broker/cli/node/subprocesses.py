"""Run the helper processes behind commands such as `init`, `join` and `hook test`.

The CLI process never opens a CA key or connects to the mesh. A separate process does that, and
receives its input as JSON on stdin to keep secrets out of argv and the environment. `-P` stops
Python from importing modules from the current directory.
"""

import os
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import nullcontext
from pathlib import Path
from typing import IO, Any

import msgspec

from broker.cli.node.privileges import run_as_root_if_started_as_root
from broker.cli.terminal.progress import show_progress
from broker.common.errors import InternalError
from broker.common.runtime.files import FILE_MODE
from broker.common.runtime.paths import Paths
from broker.wire.processes.helper_error import HelperProcessErrorOutput

TAIL_LINES = 8


class ProcessResult(msgspec.Struct, frozen=True):
    """The exit status and stdout of a helper process."""

    status: int
    output: bytes


def run_python_module_in_subprocess(
    module: str,
    paths: Paths,
    *args: str,
    stdin: bytes = b"",
    environ: Mapping[str, str] | None = None,
    root_prefix: Sequence[str] = (),
    progress_text: str = "working",
) -> ProcessResult:
    """Run `python -m module args...` to completion, logging stderr to the node's log directory.

    `environ` is added to the inherited environment. `progress_text` is shown if the process takes a
    while. `root_prefix` is a command that runs as root and starts the module as the node's user.
    """
    with (
        _open_helper_process_log(module, paths) as log,
        show_progress(progress_text),
        run_as_root_if_started_as_root() if root_prefix else nullcontext(),
    ):
        process = subprocess.run(  # noqa: S603 (our own interpreter and module names)
            [*root_prefix, sys.executable, "-P", "-m", module, *args],
            input=stdin,
            env={**os.environ, **(environ or {})},
            stdout=subprocess.PIPE,
            stderr=log,
            check=False,
        )
    return ProcessResult(process.returncode, process.stdout)


def run_broker_subcommand[T](
    paths: Paths,
    subcommand: str,
    params: msgspec.Struct,
    result_type: type[T],
    *,
    progress_text: str = "signing",
) -> T:
    """Run `python -m broker SUBCOMMAND` and return its result, or raise the error it reports."""
    stdin = msgspec.json.encode(params)
    settings = str(paths.settings)
    process = run_python_module_in_subprocess(
        "broker", paths, subcommand, settings, stdin=stdin, progress_text=progress_text
    )
    try:
        if process.status == 0:
            return msgspec.json.decode(process.output, type=result_type)
        raise msgspec.json.decode(process.output, type=HelperProcessErrorOutput).to_exception()
    except msgspec.MsgspecError, UnicodeDecodeError:
        raise build_helper_crash_error("broker", process.status, paths) from None


def stream_json_from_helper_process(
    module: str, paths: Paths, *args: str, stdin: bytes = b""
) -> Iterator[dict[str, Any]]:
    """Run a helper process and yield the JSON lines it prints.

    Raises:
        InternalError: The process crashed or printed something other than JSON.
    """
    with _open_helper_process_log(module, paths) as log:
        child = subprocess.Popen(  # noqa: S603 (our own interpreter and module names)
            [sys.executable, "-P", "-m", module, *args],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=log,
        )
        try:
            yield from _write_stdin_and_yield_json_lines(child, module, paths, stdin)
        finally:
            child.kill()
            child.wait()
            for pipe in (child.stdin, child.stdout):
                if pipe is not None:
                    pipe.close()


def _write_stdin_and_yield_json_lines(
    child: subprocess.Popen[bytes], module: str, paths: Paths, stdin: bytes
) -> Iterator[dict[str, Any]]:
    assert child.stdin is not None
    assert child.stdout is not None
    try:
        child.stdin.write(stdin)
        child.stdin.close()
    except BrokenPipeError:
        pass  # the process exited immediately; its log has the reason
    while line := _read_line_with_progress(child.stdout):
        yield _decode_json_line(line, module, paths)
    status = child.wait()
    if status not in range(10):
        raise build_helper_crash_error(module, status, paths)


def _read_line_with_progress(output: IO[bytes]) -> bytes:
    """Read the next line while showing a progress indicator. Return empty bytes at EOF."""
    with show_progress("waiting for the remote node"):
        return output.readline()


def build_helper_crash_error(module: str, status: int, paths: Paths) -> InternalError:
    """Build the error for a helper process that exited without a result."""
    return InternalError(
        f"{module} exited with status {status} without a result: "
        f"{read_log_tail(_get_helper_process_log_path(module, paths))}",
        hint=f"see {_get_helper_process_log_path(module, paths)}",
    )


def read_log_tail(log: Path, lines: int = TAIL_LINES) -> str:
    """Return the last lines of a log, or a note explaining why there are none."""
    try:
        with log.open("rb") as file:
            file.seek(max(0, log.stat().st_size - 16_384))
            text = file.read().decode(errors="replace")
    except OSError as error:
        return f"no log ({error.strerror})"
    return "\n".join(text.splitlines()[-lines:]) or "the log is empty"


def _decode_json_line(line: bytes, module: str, paths: Paths) -> dict[str, Any]:
    try:
        return msgspec.json.decode(line, type=dict[str, Any])
    except msgspec.MsgspecError, UnicodeDecodeError, RecursionError:
        raise InternalError(
            f"{module} printed invalid JSON",
            hint=f"see {_get_helper_process_log_path(module, paths)}",
        ) from None


def _open_helper_process_log(module: str, paths: Paths) -> IO[bytes]:
    """Open a helper's log for appending, creating it as private regardless of the umask."""
    flags = os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC | os.O_NOFOLLOW
    return os.fdopen(os.open(_get_helper_process_log_path(module, paths), flags, FILE_MODE), "ab")


def _get_helper_process_log_path(module: str, paths: Paths) -> Path:
    return paths.log / f"{module.rpartition('.')[2]}-by-hand.log"
