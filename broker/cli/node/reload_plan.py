"""Decide which programs to restart after a settings change, and restart them in order.

Background workers restart first, then the HTTP servers, each one at a time so that at most one
gateway is down. The broker is last because the others depend on it. The watchdog restarts just
before the broker so that it applies the broker's new deadline.
"""

import errno
import re
import select
import socket

import msgspec

from broker.cli.api.client import APIClient
from broker.cli.node.readiness import accepts_tcp_connections
from broker.cli.node.subprocesses import read_log_tail
from broker.cli.node.supervisor import SupervisedProgram, Supervisor
from broker.cli.terminal.polling import poll_until_result_or_timeout
from broker.common.clock import boottime_ms
from broker.common.errors import InternalError, MeshError, SettingsError
from broker.common.host.addresses import resolve_wildcard_bind_address
from broker.common.runtime.paths import Paths
from broker.common.runtime.restart_backoff import (
    ProcessStartHistory,
    compute_settings_section_checksums,
)
from broker.common.sentences import Command, Sentence, Wording
from broker.common.settings import shared
from broker.common.settings.probe_target import PORT_MAX
from broker.common.settings.sections import Settings
from broker.common.units import Millis
from broker.wire.ids import Service
from broker.wire.node import ListWorkers
from broker.wire.processes.watchdog import KEY_HOLDER_GROUPS, ON_DEMAND_GROUPS

BROKER = "broker"
COMMON_SECTIONS = frozenset({"node", "log"})
NON_BROKER_SECTIONS = frozenset(
    {"check", "check.contact", "hook", "ocsp", "outbound", "pool", "ssh", "sync"}
)
"""Hooks and `check.sites` are reread on each use, and the pool settings apply to supervisord."""

SECTIONS = {
    Service.ACME: frozenset({"listen", "acme", "outbound"}),
    Service.ANNOUNCER: frozenset({"discovery"}),
    Service.APPROVAL: frozenset({"approval", "outbound"}),
    Service.RENEWAL: frozenset({"renewal", "renewal.probe", "ssh"}),
    Service.REMOTE_RENEWAL: frozenset({"renewal"}),
    Service.ROSTER_SYNC: frozenset({"sync", "ssh"}),
    Service.HEARTBEAT: frozenset({"heartbeat"}),
    Service.NOTIFY: frozenset({"notify", "outbound"}),
    Service.FAILOVER: frozenset({"failover", "discovery", "broker"}),
    Service.GATEWAY: frozenset({"listen", "listen.check", "check.contact", "ocsp"}),
    Service.CONSOLE: frozenset({"listen", "enrollment", "outbound"}),
    Service.VALIDATOR: frozenset({"acme", "discovery"}),
    Service.WATCHDOG: frozenset({"broker"}),
}
"""The settings sections that each worker reads, besides the common and the shared ones."""

_HTTP_SERVERS = (Service.ACME.value, Service.GATEWAY.value, Service.CONSOLE.value)
_END_VISITS = Sentence(
    t"if a link from `open` still holds the port, first run: {Command('certmesh restart console')}"
)
_RESTART_LAST = (*_HTTP_SERVERS, Service.WATCHDOG.value, BROKER)
_ENDPOINT = re.compile(r"\S+:([0-9]{1,5})")
POLL_INTERVAL_MS = 100
REGISTRATION_TIMEOUT_MS = 5_000
"""An idle worker notices a restarted broker only at its next heartbeat."""


class ProgramWithStaleSettings(msgspec.Struct, frozen=True):
    """A program whose settings differ from the file, and the sections that differ."""

    program: SupervisedProgram
    sections: tuple[str, ...]


def find_programs_with_stale_settings(
    supervisor: Supervisor, paths: Paths, settings: Settings
) -> tuple[ProgramWithStaleSettings, ...]:
    """Return the programs that need a restart, in restart order.

    A program that has not recorded its settings counts as stale. A stopped program is skipped,
    because it reads the current settings when it starts.
    """
    current = compute_settings_section_checksums(settings)
    starts = ProcessStartHistory(paths.home)
    stale = []
    for program in supervisor.list_programs() or ():
        start = starts.load(program.name)
        in_use = start.settings if start is not None else {}
        differing = {name for name, digest in current.items() if in_use.get(name) != digest}
        relevant = differing & get_settings_sections_for_service(program.service)
        if relevant and program.state in {"RUNNING", "STARTING"}:
            stale.append(
                ProgramWithStaleSettings(program, tuple(sorted(relevant)) if in_use else ())
            )
    return tuple(
        sorted(stale, key=lambda entry: (get_restart_sort_key(entry.program), entry.program.name))
    )


def get_settings_sections_for_service(service: str) -> frozenset[str]:
    """Return the settings sections that a program reads."""
    if service == BROKER:
        sections = {*Settings.__struct_fields__, "listen.acme", "backup.directory"}
        return frozenset(sections) - NON_BROKER_SECTIONS
    features = (feature for feature in shared.FEATURES.values() if service in feature.programs)
    try:
        return COMMON_SECTIONS.union(SECTIONS[Service(service)], *(f.sections for f in features))
    except ValueError:
        return frozenset()  # a program that the user added to supervisord.conf


def get_restart_sort_key(program: SupervisedProgram) -> int:
    """Return a program's place in the restart order."""
    return _RESTART_LAST.index(program.service) + 1 if program.service in _RESTART_LAST else 0


def check_listen_addresses_bindable(settings: Settings, previous: Settings | None = None) -> None:
    """Check that every `[listen]` address is usable before any open port is closed.

    An open port is taken to be this node's, unless the `previous` settings show that it is not.
    An address that this machine has lost may stay, so that several can be replaced one at a time.

    Raises:
        SettingsError: An address is not this node's already and cannot be bound.
    """
    endpoints = _list_listen_endpoints(settings)
    known = _list_listen_endpoints(previous or settings)
    own_ports = {endpoint.rpartition(":")[2] for endpoint in known}
    for endpoint in endpoints:
        if endpoints.count(endpoint) > 1 and not endpoint.endswith(":0"):
            raise SettingsError(
                f"two listeners are set to {endpoint}",
                hint="choose another port; nothing was changed",
            )
        try:
            check_endpoint_can_be_bound(endpoint)
        except (OSError, ValueError, OverflowError) as error:
            is_lost = isinstance(error, OSError) and error.errno == errno.EADDRNOTAVAIL
            if is_lost and previous is not None and endpoint in known:
                continue
            # Connect only now, because a node that is starting can open its port at any moment.
            may_be_own = not is_lost and endpoint.rpartition(":")[2] in own_ports
            if may_be_own and accepts_tcp_connections(endpoint):
                continue
            reason = getattr(error, "strerror", None) or error
            hint: Wording = "choose a free ADDRESS:PORT for [listen]; nothing was changed"
            if endpoint == settings.listen.dashboard_https and not is_lost:
                hint = Sentence(t"{_END_VISITS}; otherwise {hint}")
            raise SettingsError(f"cannot listen on {endpoint}: {reason}", hint=hint) from None


def check_listen_addresses_well_formed(settings: Settings) -> None:
    """Raise `SettingsError` unless every `[listen]` address is `ADDRESS:PORT`."""
    for endpoint in _list_listen_endpoints(settings):
        if not (match := _ENDPOINT.fullmatch(endpoint)) or int(match[1]) > PORT_MAX:
            raise SettingsError(
                f'listen address "{endpoint}" is not ADDRESS:PORT',
                hint='use "127.0.0.1:PORT" for this machine only, or "[::]:PORT" for all '
                "addresses; nothing was changed",
            )


def _list_listen_endpoints(settings: Settings) -> list[str]:
    values = msgspec.structs.astuple(settings.listen)
    return [value for value in values if isinstance(value, str) and value]


def check_endpoint_can_be_bound(endpoint: str) -> None:
    """Test-bind `address:port`; raise `OSError`, `ValueError` or `OverflowError` on failure."""
    address, _, port = endpoint.rpartition(":")
    host = resolve_wildcard_bind_address(address.strip("[]"))
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    with socket.socket(family, socket.SOCK_STREAM) as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        probe.bind((host, int(port)))


class RollingRestart:
    """Restarts programs one at a time, waiting for each to become ready."""

    def __init__(self, supervisor: Supervisor, api: APIClient, deadline_ms: Millis) -> None:
        self._supervisor = supervisor
        self._api = api
        self._deadline_ms = deadline_ms

    def restart(self, program: SupervisedProgram) -> None:
        """Restart a program and wait until the new process has registered with the broker.

        Raises:
            InternalError: It keeps exiting, or the deadline passed.
                Later programs have not been restarted.
        """
        self._supervisor.restart_program(program)
        self.wait_until_program_has_new_pid(program)

    def wait_until_program_has_new_pid(self, program: SupervisedProgram) -> None:
        """Wait for a registered process with another PID than `program`. Raises like `restart`."""
        sleeper = select.poll()
        while not self._has_restarted(program):
            if boottime_ms() > self._deadline_ms or self._is_program_crash_looping(program):
                raise InternalError(
                    f"{program.name} did not restart with the new "
                    f"settings\n{read_log_tail(program.log)}",
                    hint=f"fix certmesh.toml and try again; see {program.log}",
                )
            sleeper.poll(POLL_INTERVAL_MS)
        if program.service == BROKER:
            # `certmesh ps` lists workers as absent until they register. The watchdog handles hung
            # ones.
            poll_until_result_or_timeout(
                lambda: self._have_all_programs_registered() or None, REGISTRATION_TIMEOUT_MS
            )

    def _is_program_crash_looping(self, program: SupervisedProgram) -> bool:
        return any(
            row.state == "FATAL" or self._supervisor.backoff_remaining_ms(row)
            for row in self._supervisor.list_programs() or ()
            if row.name == program.name
        )

    def _has_restarted(self, old: SupervisedProgram) -> bool:
        rows = self._supervisor.list_programs() or ()
        current = next((row for row in rows if row.name == old.name), None)
        if current is None and rows and old.group in {*KEY_HOLDER_GROUPS, *ON_DEMAND_GROUPS}:
            return True  # the watchdog removes these if the node does not need them
        if current is None or current.pid in (0, old.pid) or current.state != "RUNNING":
            return False
        return current.pid in self._fetch_registered_pids()

    def _have_all_programs_registered(self) -> bool:
        rows = self._supervisor.list_programs() or ()
        return {
            row.pid for row in rows if row.pid and get_settings_sections_for_service(row.service)
        } <= self._fetch_registered_pids()

    def _fetch_registered_pids(self) -> set[int]:
        try:
            view = self._api.call(ListWorkers())
        except MeshError:
            return set()  # the console or the broker is still restarting
        return {
            view.broker_pid,
            *(worker.pid for worker in view.workers if worker.liveness == "ready"),
        }
