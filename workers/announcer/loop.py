"""The announcer's loop. It never waits for the broker, so the names outlast that process."""

import contextlib

import zmq

from broker.client import BrokerClient, Subscription
from broker.client.protocol import align_deadline_ms, default_heartbeat_deadline_ms
from broker.common import path_checks
from broker.common.clock import boottime_ms, wall_clock_s
from broker.common.errors import MeshError
from broker.common.host.service_files import SERVICES_DIR
from broker.common.mdns.sockets import GroupSocket
from broker.common.runtime.exit_codes import Exit
from broker.common.runtime.log_events import EventName
from broker.common.runtime.logs import log
from broker.common.runtime.paths import Paths
from broker.common.runtime.signals import StopSignal
from broker.common.settings.sections import Settings
from broker.wire.certificates.local_names import (
    NAMES_MAX,
    AnnouncedName,
    AnnouncePermission,
    ReportLocalNames,
)
from broker.wire.events import WorkAvailable
from broker.wire.ids import Service
from workers.announcer import hold
from workers.announcer.names import NameFiles
from workers.announcer.network import Network
from workers.shared.loop import RELEASE_MISMATCH, WorkerStatus

CHECK_MS = 5000
"""How often the addresses and the services' files are looked at."""
RECONNECT_MS = 250
SUSPEND_MS = 15_000
"""After a pause this long, another machine may have a name, so all are probed again."""
LAST_REPORT_TIMEOUT_MS = 300


class AnnouncerLoop:
    """Connects the network, the services' files and the broker."""

    def __init__(self, settings: Settings, paths: Paths, client: BrokerClient) -> None:
        self._is_enabled = settings.discovery.mdns
        self._paths = paths
        self._client = client
        self._files = NameFiles(paths.certificates / SERVICES_DIR)
        self._network = Network(settings.discovery.interfaces)
        self._status = WorkerStatus(state="")
        self._states: tuple[AnnouncedName, ...] = ()
        self._yielded: tuple[AnnouncedName, ...] = ()
        self._permission = AnnouncePermission(is_held=hold.is_stored(paths))
        self._check_ms = 0
        self._report_ms = 0

    def run(self, events: Subscription, stop: StopSignal) -> int:
        """Run until a stop signal or a change of release, and return the exit status."""
        log(EventName.PROCESS_READY)
        readable: list[GroupSocket] = []
        while not stop.requested() and not self._client.is_outdated():
            while (event := events.receive()) is not None:
                if event == WorkAvailable(Service.ANNOUNCER):
                    self._check_ms = min(self._check_ms, boottime_ms())
            self._run_iteration(readable, boottime_ms())
            readable = self._wait(events, stop)
        self._finish()
        if not stop.requested():
            log(EventName.PROCESS_STOPPING, reason=RELEASE_MISMATCH)
            return Exit.TEMPORARY
        log(EventName.PROCESS_STOPPING)
        self._client.goodbye("stopping")
        return Exit.OK

    def _run_iteration(self, readable: list[GroupSocket], now_ms: int) -> None:
        if now_ms >= self._check_ms + SUSPEND_MS:
            self._network.close()
        else:
            self._network.advance(readable, now_ms)
        for answer in self._client.collect():
            if isinstance(answer.reply, AnnouncePermission) and answer.reply != self._permission:
                self._permission = answer.reply
                self._check_ms = min(self._check_ms, now_ms)
        if now_ms >= self._check_ms:
            self._update(now_ms)
            self._check_ms = align_deadline_ms(now_ms + CHECK_MS, CHECK_MS)
        if (states := self._list_states()) != self._states:
            _log_changes(self._states, states)
            self._states = states
            self._report_ms = now_ms
        if not self._client.keep_registered():
            self._report_ms = now_ms + RECONNECT_MS
        elif now_ms >= self._report_ms:
            self._report(now_ms)

    def _update(self, now_ms: int) -> None:
        is_barred = self._permission.is_revoked or self._permission.is_held
        is_wanted = self._is_enabled and not is_barred
        self._network.update(self._files.read() if is_wanted else (), now_ms)
        self._yielded = self._files.yielded if is_wanted else ()
        error = self._network.error
        if not error:
            self._status.last_success_at = wall_clock_s()
        elif error != self._status.last_error:
            log(EventName.ROUND_FAILED, detail=error)
        self._status.last_error = error

    def _list_states(self) -> tuple[AnnouncedName, ...]:
        return (*self._network.list_states(), *self._yielded)[:NAMES_MAX]

    def _report(self, now_ms: int) -> None:
        every_ms = min(self._client.beat_every_ms, CHECK_MS)
        self._report_ms = align_deadline_ms(now_ms + every_ms, every_ms)
        self._status.progress += 1
        within_ms = default_heartbeat_deadline_ms(self._client.beat_every_ms)
        self._client.beat(self._status.build_heartbeat(within_ms))
        self._client.post(ReportLocalNames(self._states))

    def _wait(self, events: Subscription, stop: StopSignal) -> list[GroupSocket]:
        groups = {one.fileno(): one for one in self._network.sockets}
        poller = zmq.Poller()
        for item in (*self._client.descriptors(), events.socket, stop.fileno(), *groups):
            poller.register(item, zmq.POLLIN)
        until_ms = self._network.get_deadline_ms(min(self._check_ms, self._report_ms))
        ready = dict(poller.poll(max(0, until_ms - boottime_ms())))
        return [one for number, one in groups.items() if number in ready]

    def _finish(self) -> None:
        """Say goodbye only for names that are gone, which may be why this process is stopped."""
        with contextlib.suppress(MeshError):
            report = ReportLocalNames(tuple(one for one in self._states if one.state == "taken"))
            self._permission = self._client.ask(
                report, AnnouncePermission, timeout_ms=LAST_REPORT_TIMEOUT_MS
            )
        if path_checks.exists(self._paths.leave_marker):
            self._permission = AnnouncePermission(is_revoked=True)
        self._update(boottime_ms())
        _log_changes(self._states, self._list_states())
        self._network.close()


def _log_changes(before: tuple[AnnouncedName, ...], after: tuple[AnnouncedName, ...]) -> None:
    events = {"announced": EventName.NAME_ANNOUNCED, "taken": EventName.NAME_CONFLICT}
    for one in after:
        if one not in before and one.state in events:
            log(events[one.state], name=one.name, service=one.service, address=one.address)
    for name in sorted({one.name for one in before} - {one.name for one in after}):
        log(EventName.NAME_WITHDRAWN, name=name)
