"""Entry point of the enroll process: reads a request from stdin and writes JSON Lines to stdout."""

import select
import sys
from typing import Any

import msgspec

from broker.common.errors import MeshError, SettingsError, StorageError
from broker.common.runtime.exit_codes import Exit
from broker.common.runtime.logs import setup_logs
from broker.common.runtime.paths import Paths
from broker.common.runtime.signals import StopSignal
from broker.common.settings.sections import Settings
from workers.enroll.join_rules import get_exit_status_for_error, parse_enroll_request
from workers.enroll.joining import JoinAttempt
from workers.enroll.leaving import LeaveAttempt

REQUEST_BYTES_MAX = 65_536


def enroll(settings: Settings, paths: Paths) -> int:
    """Run the join or leave requested on stdin, print the result, and return the exit status."""
    setup_logs(settings, "enroll", stream=sys.stderr)
    raw = sys.stdin.buffer.read(REQUEST_BYTES_MAX)
    with StopSignal() as stop:
        attempt = JoinAttempt(
            settings, paths, emit_json_line, lambda wait_ms: _wait_for_stop_signal(stop, wait_ms)
        )
        try:
            request = parse_enroll_request(raw)
            if request.leave:
                return LeaveAttempt(paths, emit_json_line).run(request.primary)
            return attempt.run(request)
        except SettingsError:
            raise
        except MeshError as error:
            return _emit_error_and_get_exit_status(error)
        except OSError as error:
            return _emit_error_and_get_exit_status(
                StorageError(f"cannot write to {paths.data}: {error}")
            )


def emit_json_line(message: dict[str, Any]) -> None:
    """Write one JSON message to stdout and flush it."""
    sys.stdout.write(msgspec.json.encode(message).decode() + "\n")
    sys.stdout.flush()


def _emit_error_and_get_exit_status(error: MeshError) -> Exit | int:
    emit_json_line({"kind": "fault", **error.to_dict()})
    return get_exit_status_for_error(error)


def _wait_for_stop_signal(stop: StopSignal, wait_ms: int) -> bool:
    poller = select.poll()
    poller.register(stop.fileno(), select.POLLIN)
    poller.poll(wait_ms)
    return stop.requested()
