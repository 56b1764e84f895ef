"""Make systemd units load their new certificate, and leave stopped ones alone.

`failed` does not mean that a unit should be running: `systemctl stop` leaves many Java services in
that state. Such a unit is started only for `cert add`, or if this deployment made it fail.
"""

import contextlib
import select
from collections.abc import Sequence

import msgspec

from broker.common.deploy.messages import (
    CRASH_WINDOW_MS,
    Activity,
    DeployRequest,
    DeployResult,
    Destination,
)
from broker.common.errors import MeshError
from broker.common.host import tools

SETTLE_MS = 1_000
"""How long a unit must survive. systemctl returns before most services have read their files."""
STOP_STATUSES = frozenset({"0", "130", "143"})
"""How a process exits when it is told to stop. A JVM or a shell adds 128 to the signal."""
STOP_SIGNALS = frozenset({"2", "15"})
CLD_KILLED = "2"


class ReloadError(Exception):
    """A unit, a container or a command has failed to load the files."""


class Unit(msgspec.Struct, frozen=True, rename="pascal"):
    """Properties from `systemctl show`, which omits some that are empty."""

    id: str = ""
    load_state: str = ""
    active_state: str = ""
    sub_state: str = ""
    result: str = ""
    can_reload: str = ""
    consists_of: str = ""
    propagates_reload_to: str = ""
    exec_main_code: str = ""
    exec_main_status: str = ""
    exec_main_exit_timestamp_monotonic: str = "0"
    active_exit_timestamp_monotonic: str = "0"
    active_enter_timestamp_monotonic: str = "0"
    inactive_exit_timestamp_monotonic: str = "0"
    type: str = ""
    remain_after_exit: str = ""
    user: str = ""

    @property
    def is_task(self) -> bool:
        """Whether the unit does its work and exits, so that `inactive` does not mean stopped."""
        return self.type == "oneshot" and self.remain_after_exit == "no"

    @property
    def has_failed(self) -> bool:
        # Some services reload by exiting cleanly and letting systemd restart them.
        is_crashing = self.sub_state == "auto-restart" and self.result != "success"
        return self.active_state == "failed" or is_crashing

    @property
    def is_running(self) -> bool:
        return self.active_state in {"active", "reloading", "activating"} and not self.has_failed

    @property
    def has_crashed(self) -> bool:
        """Whether the unit failed because its process ended without being told to.

        `systemctl stop` takes a unit out of the active state before its process exits. After a
        tool such as `pg_ctl stop`, the process exits first but cleanly, and only ExecStop fails.
        """
        stops = STOP_SIGNALS if self.exec_main_code == CLD_KILLED else STOP_STATUSES
        exited_us = int(self.exec_main_exit_timestamp_monotonic)
        has_exited_first = 0 < exited_us <= int(self.active_exit_timestamp_monotonic)
        return self.has_failed and has_exited_first and self.exec_main_status not in stops

    @property
    def has_failed_to_start(self) -> bool:
        started_us = int(self.inactive_exit_timestamp_monotonic)
        return self.has_failed and started_us > int(self.active_enter_timestamp_monotonic)

    @property
    def activity(self) -> Activity:
        if self.is_task or self.active_state == "deactivating":
            return "unknown"
        if self.is_running:
            return "running"
        is_unwell = self.sub_state == "auto-restart" or self.result in {"watchdog", "oom-kill"}
        return (
            "crashing" if is_unwell or self.has_crashed or self.has_failed_to_start else "stopped"
        )

    def has_crashed_near(self, at_ms: int) -> bool:
        """Return whether the unit crashed within `CRASH_WINDOW_MS` of a time."""
        exited_ms = int(self.exec_main_exit_timestamp_monotonic) // 1000
        return self.has_crashed and abs(exited_ms - at_ms) <= CRASH_WINDOW_MS


def observe(destination: Destination, request: DeployRequest) -> Activity:
    """Return what the units do. They are crashing if one is, and stopped if all are."""
    in_use = (*request.broken, *(request.watched.units if request.watched else ()))
    found: set[Activity] = set()
    for name in destination.units:
        units = _expand(name, destination.timeout_ms / 1000)
        used = [unit for unit in units if unit.is_running or unit.id in in_use]
        found.update(unit.activity for unit in used or units)
    precedence: tuple[Activity, ...] = ("crashing", "running", "unknown", "stopped")
    return min(found, key=precedence.index) if found else "unknown"


def reload(destination: Destination, request: DeployRequest) -> DeployResult:
    """Reload or restart the running units, and start the failed ones that the request allows."""
    timeout_s = destination.timeout_ms / 1000
    reloaded: tuple[str, ...] = ()
    try:
        selected = [u for name in destination.units for u in _select(name, request, timeout_s)]
        reloaded = tuple(u.id for u in selected if u.is_running or _is_broken(u, request))
        if selected:
            _reload_or_restart(selected, timeout_s, restart=destination.restart)
    except ReloadError as error:
        broken = reloaded or request.broken
        with contextlib.suppress(ReloadError):
            broken = tuple(unit.id for unit in show(broken, timeout_s) if unit.has_failed)
        verb = "restart" if destination.restart else "reload"
        detail = f"cannot {verb} {', '.join(destination.units)}: {error}"
        return DeployResult("reload", detail, reloaded=reloaded, broken=broken)
    return DeployResult(reloaded=reloaded)


def show(names: Sequence[str], timeout_s: float) -> list[Unit]:
    """Return the state of each unit, or raise `ReloadError`."""
    if not names:
        return []
    option = f"--property={','.join(field.encode_name for field in msgspec.structs.fields(Unit))}"
    blocks = _systemctl("show", names, timeout_s, option).strip().split("\n\n")
    return [
        msgspec.convert(dict(line.split("=", 1) for line in block.splitlines()), Unit)
        for block in blocks
    ]


def _expand(name: str, timeout_s: float) -> list[Unit]:
    """Return the units behind a name."""
    main = show([name], timeout_s)[0]
    if main.load_state == "not-found":
        raise ReloadError(f"the unit {main.id} is not installed")
    # Debian's postgresql.service only stands for its instances. It succeeds even if they fail, and
    # restarting it would start those that were stopped.
    names = set(main.consists_of.split()) & set(main.propagates_reload_to.split())
    parts = show(sorted(names), timeout_s)
    return parts if parts and main.sub_state == "exited" else [main, *parts]


def _select(name: str, request: DeployRequest, timeout_s: float) -> list[Unit]:
    """Return the units behind a name that are running or may be started."""
    units = _expand(name, timeout_s)
    # A failed instance beside a running one is probably unused.
    may_start = request.is_adding and not any(unit.is_running for unit in units)
    return [
        unit
        for unit in units
        if ((unit.is_running or unit.is_task) and not request.recover)
        or (unit.has_failed and (may_start or _is_broken(unit, request)))
    ]


def _is_broken(unit: Unit, request: DeployRequest) -> bool:
    watched = request.watched
    return unit.id in request.broken or (
        watched is not None and unit.id in watched.units and unit.has_crashed_near(watched.at_ms)
    )


def _reload_or_restart(units: Sequence[Unit], timeout_s: float, *, restart: bool) -> None:
    to_restart = [u.id for u in units if restart or not u.is_running or u.can_reload == "no"]
    # This clears the start rate limit. It fails for an inactive unit, which systemd has unloaded.
    if to_reset := [u.id for u in units if u.id in to_restart and u.active_state != "inactive"]:
        _systemctl("reset-failed", to_reset, timeout_s)
    if to_restart:
        _systemctl("restart", to_restart, timeout_s)
    if to_reload := [unit.id for unit in units if unit.id not in to_restart]:
        _systemctl("try-reload-or-restart", to_reload, timeout_s)
    select.poll().poll(SETTLE_MS)
    for unit in show([unit.id for unit in units], timeout_s):
        if unit.has_failed:
            raise ReloadError(
                f"{unit.id} failed right after the reload; see journalctl -u {unit.id}"
            )


def _systemctl(verb: str, units: Sequence[str], timeout_s: float, *options: str) -> str:
    shown = f"systemctl {verb} {' '.join(units)}"
    try:
        done = tools.run(["systemctl", verb, *options, "--", *units], timeout_s)
    except MeshError as error:
        raise ReloadError(error.detail) from None
    if done.returncode != 0:
        reason = (done.stderr.strip().splitlines() or [f"exit status {done.returncode}"])[0]
        logs = " ".join(f"-u {unit}" for unit in units)
        raise ReloadError(f"{shown}: {reason.rstrip('.')}; see journalctl {logs}")
    return done.stdout
