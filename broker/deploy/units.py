"""Make a systemd unit load its new certificate."""

import select
import subprocess
from collections.abc import Sequence

SETTLE_MS = 1_000
"""How long a unit must survive. systemctl returns before most services have read their files."""
_PROPERTIES = "--property=Id,LoadState,ActiveState,SubState,Result,ConsistsOf,PropagatesReloadTo"


class ReloadError(Exception):
    """systemd could not reload or start a unit."""


def reload(unit: str, timeout_s: float) -> None:
    """Reload a running unit, or restart it if it cannot reload. Start it if it has failed.

    A service often fails to start while its certificate is missing. A unit that was stopped on
    purpose stays stopped.

    Raises:
        ReloadError: The unit does not exist, its reload or start failed, or it crashed at once.
    """
    (main,) = _show([unit], timeout_s)
    if main["LoadState"] == "not-found":
        raise ReloadError(f"the unit {main['Id']} is not installed")
    # Debian's postgresql.service only stands for its instances, and succeeds even if they fail.
    parts = sorted(set(main["ConsistsOf"].split()) & set(main["PropagatesReloadTo"].split()))
    states = [main, *(_show(parts, timeout_s) if parts else ())]
    failed = [
        state["Id"]
        for state in states
        if state["ActiveState"] == "failed" or state["SubState"] == "auto-restart"
    ]
    running = [
        state["Id"]
        for state in states
        if state["ActiveState"] in {"active", "reloading", "activating"}
        and state["Id"] not in failed
    ]
    if running:
        _systemctl("reload-or-restart", running, timeout_s)
    if failed:
        _systemctl("reset-failed", failed, timeout_s)  # clears the start rate limit
        _systemctl("restart", failed, timeout_s)
    if running or failed:
        _check_survival([*running, *failed], timeout_s)


def _check_survival(units: Sequence[str], timeout_s: float) -> None:
    select.poll().poll(SETTLE_MS)
    for state in _show(units, timeout_s):
        # Some services reload by exiting cleanly and letting systemd restart them.
        is_restarting = state["SubState"] == "auto-restart" and state["Result"] != "success"
        if state["ActiveState"] == "failed" or is_restarting:
            unit = state["Id"]
            raise ReloadError(f"{unit} failed right after the reload; see journalctl -u {unit}")


def _show(units: Sequence[str], timeout_s: float) -> list[dict[str, str]]:
    """Return the properties of each unit. systemctl omits some that are empty."""
    blocks = _systemctl("show", units, timeout_s, _PROPERTIES).strip().split("\n\n")
    empty = dict.fromkeys(_PROPERTIES.partition("=")[2].split(","), "")
    return [empty | dict(line.split("=", 1) for line in block.splitlines()) for block in blocks]


def _systemctl(verb: str, units: Sequence[str], timeout_s: float, *options: str) -> str:
    command = ["systemctl", verb, *options, "--", *units]
    shown = f"systemctl {verb} {' '.join(units)}"
    try:
        done = subprocess.run(  # noqa: S603 (the unit comes from a file that only root can write)
            command,
            capture_output=True,
            text=True,
            errors="replace",
            timeout=timeout_s,
            check=False,
        )
    except subprocess.TimeoutExpired:
        raise ReloadError(f"{shown} did not finish within {timeout_s:g} s") from None
    except OSError as error:
        raise ReloadError(f"cannot run systemctl: {error.strerror}") from None
    if done.returncode != 0:
        reason = (done.stderr.strip().splitlines() or [f"exit status {done.returncode}"])[0]
        logs = " ".join(f"-u {unit}" for unit in units)
        raise ReloadError(f"{shown}: {reason.rstrip('.')}; see journalctl {logs}")
    return done.stdout
