"""End the open connections of holders who have lost access, with the help of a root unit.

A WebSocket or a download asks the check only once. The table of connections is kept in a file,
because they outlast this process.
"""

import asyncio
import os
from contextlib import closing, suppress

import msgspec
from aiohttp import web
from msgspec.structs import replace

from broker.common.clock import monotonic_ms, wall_clock_s
from broker.common.disconnect import messages
from broker.common.errors import MalformedMessageError, MeshError
from broker.common.proxy import root_sockets, site_records
from broker.common.runtime.files import replace_file_without_fsync
from broker.common.runtime.log_events import EventName
from broker.common.runtime.logs import log
from broker.common.runtime.paths import Paths
from broker.wire.json_files import decode_json
from broker.wire.revocation.checks import CLIENT_HEADER, UPGRADE_HEADER
from broker.wire.revocation.site_lists import ASKED_MAX, SiteChecks
from workers.gateway.check import admission
from workers.gateway.check.connections import ConnectionTable, Saved, Visit

FILE_NAME = "site-connections.json"
SURVEY_MS = 60_000
"""Root looks up new connections this often. TCP does not normally reuse a port any sooner."""
SURVEY_COUNT = 4_000
"""With this many new connections, it does so at once."""
RETRY_MS = 2_000
MISSED_MS = 600_000
"""How often root looks whether the connections that are not on record have ended."""
TIMEOUT_S = 40.0
SETTLE_S = 2
"""A directory that has changed this recently can change again without getting a new time."""


class ConnectionCloser:
    """Follows the connections of the sites that certmesh has written on this host."""

    def __init__(self, paths: Paths) -> None:
        self._paths = paths
        self._file = paths.run / FILE_NAME
        self._table = ConnectionTable(self._load())
        self._services: set[str] = set()
        self._unfollowed: set[str] = set()
        self._upgraded = self._table.list_services()  # the saved table does not tell
        self._ended: set[str] = set()
        self._records_time: float | None = None
        self._socket = root_sockets.locate(paths.home, "disconnect")
        self._failed: set[str] = set()
        self._recounted: set[str] = set()
        self._retry_ms = 0
        self._asked_ms = monotonic_ms()
        self._task: asyncio.Task[None] | None = None

    def names_clients(self, service: str) -> bool:
        """Return whether the site's guard overwrites whatever a client puts in `CLIENT_HEADER`."""
        if service not in self._services:
            self._read_records()  # the site may be less than a second old
        return service in self._services

    def remember(self, site: admission.Site, request: web.BaseRequest, certificate: str) -> None:
        """Record the connection of a request that has been admitted."""
        is_upgrade = bool(request.headers.get(UPGRADE_HEADER))
        is_followed = self.names_clients(site.service)
        self._ended.discard(site.service)
        if is_followed:
            if is_upgrade:
                self._upgraded.add(site.service)
            self._table.add(
                request.headers.get(CLIENT_HEADER, ""),
                Visit(site.service, site.proxy, certificate),
                is_upgrade=is_upgrade,
            )

    def judge(self, checker: admission.CertificateChecker) -> None:
        """Find the connections that new lists or revocations end."""
        self._read_records()
        now = wall_clock_s()
        self._table.judge(lambda visit: checker.is_withdrawn(*visit, now))
        self._recounted = self._table.list_missed()  # a removal says whether those are left
        if self._table.list_closing():
            self._failed.clear()  # a removal does not wait for the next retry

    def add_progress(self, report: SiteChecks) -> SiteChecks:
        """Add where connections are being closed, and where that is not possible."""
        return replace(
            report,
            closing=tuple(sorted(self._list_closing())[:ASKED_MAX]),
            unclosable=tuple(sorted(self._list_unclosable(set(report.asked)))[:ASKED_MAX]),
        )

    def _list_closing(self) -> set[str]:
        return (self._table.list_closing() | self._recounted) - self._failed

    def _list_unclosable(self, asked: set[str]) -> set[str]:
        """Return where connections may outlive a removal, given the sites that are in use."""
        asked = asked - self._ended
        if not (self._services and os.access(self._socket, os.W_OK)):
            return asked | self._services
        unsure = self._failed | self._table.list_missed()
        return (asked - self._services) | (unsure & self._services)

    def poll(self) -> None:
        """Start whatever is due. Call this every second, and after `judge`."""
        if self._records_time and wall_clock_s() - self._records_time < SETTLE_S:
            self._records_time = None
        self._read_records()
        if self._table.has_unsaved_upgrade:
            self._save()
        if (self._task is None or self._task.done()) and self._is_due():
            self._task = asyncio.create_task(self._update())

    async def close(self) -> None:
        if self._task is not None:
            self._task.cancel()
            with suppress(asyncio.CancelledError):
                await self._task
        self._save()

    def _is_due(self) -> bool:
        waited_ms = monotonic_ms() - self._asked_ms
        if self._list_closing():
            return True
        if self._failed:
            return waited_ms >= self._retry_ms
        if self._table.list_missed():
            wait_ms = RETRY_MS if self._table.needs_snapshot else MISSED_MS
            if waited_ms >= wait_ms:
                return True
        new_count = self._table.new_count
        return new_count >= SURVEY_COUNT or (new_count > 0 and waited_ms >= SURVEY_MS)

    async def _update(self) -> None:
        request = self._table.build_request()
        recounted = self._recounted
        try:
            async with asyncio.timeout(TIMEOUT_S):
                reply = await _ask_root(self._socket, request)
        except (OSError, MalformedMessageError) as error:
            reason = f"{self._socket} did not answer: {error}"
            services = (*(target.service for target in request.targets), *request.unknown)
            reply = messages.Reply(failures=dict.fromkeys(services, reason))
        self._table.apply(request, reply)
        if self._recounted is recounted:
            self._recounted = set()
        for service in reply.failures.keys() - self._failed:
            log(EventName.SITE_DISCONNECT_FAILED, service=service, reason=reply.failures[service])
        self._failed = set(reply.failures)
        self._retry_ms = min(2 * self._retry_ms or RETRY_MS, SURVEY_MS) if self._failed else 0
        self._asked_ms = monotonic_ms()
        self._save()

    def _read_records(self) -> None:
        """Learn which sites name their clients, if root's records have changed."""
        try:
            changed_at = site_records.DIRECTORY.stat().st_mtime
        except OSError:
            changed_at = 0
        if changed_at == self._records_time:
            return
        self._records_time = changed_at
        sites = [site for site in site_records.list_all() if site.home == str(self._paths.home)]
        # The reload that removes a site ends all its connections, except upgraded ones.
        recorded = {site.label for site in sites}
        lasting = self._upgraded | self._table.list_missed()
        self._ended = (self._ended | (self._services - lasting)) - recorded
        self._upgraded &= recorded
        self._services = {site.label for site in sites if messages.names_clients(site)}
        settled = self._services - {site.label for site in sites if site.trial}
        for service in self._unfollowed & settled:  # its earlier visitors outlast a reload
            self._table.note_missed(service)
            self._recounted = self._recounted | {service}
        self._unfollowed = {
            site.label for site in sites if site.text and UPGRADE_HEADER not in site.text
        }
        self._table.keep_only(self._services)

    def _load(self) -> Saved:
        try:
            return decode_json(self._file.read_bytes(), Saved)
        except OSError, MalformedMessageError:
            return Saved()

    def _save(self) -> None:
        saved = self._table.export()
        with suppress(OSError, MeshError):  # a full disk must not stop the check
            if saved == Saved():
                self._file.unlink(missing_ok=True)
            else:
                replace_file_without_fsync(self._file, msgspec.json.encode(saved))


async def _ask_root(socket: str, request: messages.Request) -> messages.Reply:
    reader, writer = await asyncio.open_unix_connection(socket)
    with closing(writer):
        writer.write(msgspec.json.encode(request))
        writer.write_eof()
        return decode_json(await reader.read(), messages.Reply)
