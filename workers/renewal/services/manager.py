"""Finds this node's service certificates, gives each its turn, and reports their state.

`certmesh cert add` writes one file per service. One renewal process maintains them, and a failure
is retried later without blocking the other services. Any renewal process can report them, because
their state is on disk.
"""

import os
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path

from broker.common.clock import boottime_ms
from broker.common.deploy.service import (
    STATUS_FILE,
    SavedService,
    ServiceStatus,
    read_status,
)
from broker.common.errors import MalformedMessageError, MeshError
from broker.common.host import service_files
from broker.common.runtime import locks
from broker.common.runtime.log_events import EventName
from broker.common.runtime.logs import log
from broker.common.runtime.main import has_once_flag
from broker.common.runtime.metrics import MetricsRecorder
from broker.common.runtime.paths import Paths
from broker.common.settings.sections import Settings
from broker.wire.certificates.deployments import (
    DEPLOYMENTS_MAX,
    PROBLEM_STATES,
    DeploymentReport,
    ServiceRenewals,
    judge_report,
)
from broker.wire.certificates.local_names import NAMES_MAX
from broker.wire.hostname import is_dns_name
from broker.wire.node import Membership
from workers.renewal import probe
from workers.renewal.hook import HookProcessWaiter
from workers.renewal.services import helper_client, renewer
from workers.renewal.services.checked_sites import CheckedSites
from workers.renewal.services.context import FindPrimary, NodeContext
from workers.renewal.services.reports import report_corrupt_config
from workers.renewal.services.supplier import IssueCertificate
from workers.shared.certificates.crl_lookup import get_crl_file_inode_and_mtime
from workers.shared.certificates.root import load_trusted_roots
from workers.shared.certificates.store import CertificateStore

ITERATION_MS_MAX = 5_000
"""After this long, the remaining services wait until the node's own work has been done."""
POLICY_CHECK_MS = 20_000
SOON_MS = 1_000
MOVE_RETRY_MS = 600_000


class ServiceCertManager:
    """Renews and deploys the certificates of this node's services."""

    def __init__(
        self,
        paths: Paths,
        settings: Settings,
        membership: Membership,
        waiter: HookProcessWaiter,
        meter: MetricsRecorder,
        find_primary: FindPrimary = lambda: None,
    ) -> None:
        self._directory = paths.certificates / service_files.SERVICES_DIR
        store = CertificateStore(paths.certificates, membership.host)
        self._node = NodeContext(
            paths,
            settings,
            waiter,
            meter,
            load_trusted_roots(membership),
            store,
            find_primary,
            CheckedSites(paths, settings),
        )
        self._services: dict[str, tuple[int, renewer.ServiceRenewer | None]] = {}
        self._statuses: dict[str, tuple[int, ServiceStatus]] = {}
        self._watched = (
            *(paths.trust / name for name in service_files.TRUST_FILES),
            store.live_symlink_path,
        )
        self._move_due_ms = self._policy_due_ms = 0
        self._is_migrated = False
        self._may_have_legacy_services = True
        self._renew_at = 0.0
        self._trust_stats: tuple[str, ...] = ()
        self._host_stamp = ""
        self._early: list[renewer.ServiceRenewer] = []

    def maintain(
        self,
        issue: IssueCertificate,
        fetch_renew_at: Callable[[], float],
        on_change: Callable[[], object] = lambda: None,
        take_renewals: Callable[[], ServiceRenewals] = tuple,
    ) -> int | None:
        """Do what is due for each service, and call `on_change` when a report has changed.

        `fetch_renew_at` returns the policy's fraction of the lifetime, and `take_renewals` what
        operators have asked for in a dashboard.
        Return a short delay if a service is waiting for something, and otherwise None.
        """
        if not self._is_migrated and (self._may_have_legacy_services or self._list_labels()):
            self._try_migrate_legacy_directory()
        labels = self._list_labels()
        self._forget_removed(labels)
        if not labels:
            return None
        self._node.checked.refresh()
        self._refresh_policy_if_due(fetch_renew_at)
        trust_stats = tuple(map(get_crl_file_inode_and_mtime, self._watched))
        with (
            locks.lock_directory(self._directory, blocking=False) as acquired,
            helper_client.reuse_connections(),
        ):
            services = self._load_active(labels) if acquired else []
            self._start_renewals(take_renewals() if services else ())
            self._handle_trust_change(services, trust_stats)
            self._probe_ahead_if_slow(services)
            # A timer member has no next iteration to leave work to.
            until_ms = None if has_once_flag() else boottime_ms() + ITERATION_MS_MAX
            for service in self._iter_turns(services):
                if until_ms is not None and boottime_ms() >= until_ms:
                    return 0
                if self._take_turn(service, services, issue, trust_stats):
                    on_change()
        return SOON_MS if any(s.is_waiting or s.awaits_restart for s in services) else None

    def _take_turn(
        self,
        service: renewer.ServiceRenewer,
        services: list[renewer.ServiceRenewer],
        issue: IssueCertificate,
        trust_stats: tuple[str, ...],
    ) -> bool:
        """Maintain a service, but hold a reload that the others of its proxy may need too."""
        group = [one for one in services if one.proxy == service.proxy] if service.proxy else []
        if len(group) > 1 and service.stage(issue, trust_stats, self._renew_at):
            self._early += (one for one in group if one.renew_if_nearly_due())
        if service.is_staged and boottime_ms() < service.held_until_ms:
            return False
        return service.maintain(issue, trust_stats, self._renew_at)

    def _start_renewals(self, renewals: ServiceRenewals) -> None:
        for renewal in renewals:
            if service := self._services.get(renewal.label, (0, None))[1]:
                service.request_renewal(renewal.request_id)

    def _forget_removed(self, labels: list[str]) -> None:
        self._services = {label: s for label, s in self._services.items() if label in labels}

    def _refresh_policy_if_due(self, fetch_renew_at: Callable[[], float]) -> None:
        if boottime_ms() >= self._policy_due_ms or has_once_flag():
            self._renew_at = fetch_renew_at()
            self._policy_due_ms = boottime_ms() + POLICY_CHECK_MS

    def _load_active(self, labels: list[str]) -> list[renewer.ServiceRenewer]:
        loaded = map(self._load_if_changed, labels)
        return [service for service in loaded if service and not service.is_withdrawn]

    def _handle_trust_change(
        self, services: list[renewer.ServiceRenewer], trust_stats: tuple[str, ...]
    ) -> None:
        if services and trust_stats != self._trust_stats:
            self._trust_stats = trust_stats
            _copy_ahead_for_shared_units(services)
            self._retry_if_host_renewed(services)

    def _probe_ahead_if_slow(self, services: list[renewer.ServiceRenewer]) -> None:
        """Run the due probes together, so that their timeouts do not add up."""
        if any(service.was_check_slow for service in services):
            probes = [run for service in services if (run := service.plan_probes_ahead())]
            probe.run_together(probes, self._node.waiter)

    def _retry_if_host_renewed(self, services: list[renewer.ServiceRenewer]) -> None:
        """A new host certificate shows that the CA answers, and accepts this host again."""
        stamp = get_crl_file_inode_and_mtime(self._node.store.live_symlink_path)
        if stamp != self._host_stamp:
            self._host_stamp = stamp
            for service in services:
                service.retry_renewal()

    def _iter_turns(
        self, services: list[renewer.ServiceRenewer]
    ) -> Iterator[renewer.ServiceRenewer]:
        """Yield each service, and on a timer member again while it may be restarting.

        Those for which a command waits come first. Staged ones are released once all have had a
        turn, which may take several iterations, so that the first reload serves them all.
        """
        self._early = []
        yield from sorted(services, key=lambda one: (not one.has_command, one.handled_ms))
        yield from self._early
        staged = [service for service in services if service.is_staged]
        for service in staged:
            service.held_until_ms = 0
        yield from staged
        waiter = self._node.waiter
        until_ms = boottime_ms() + probe.WAIT_MS
        is_last = not has_once_flag()
        while not is_last and (services := [s for s in services if s.awaits_restart]):
            waiter.wait(SOON_MS)
            is_last = boottime_ms() >= until_ms or waiter.stopping()
            yield from services

    def list_reports(self) -> tuple[DeploymentReport, ...]:
        """Return each service's state. Above the limit, those that need attention come first."""
        known = self._statuses
        self._statuses = {}
        for label in self._list_labels():
            stamp = _get_change_stamp(f"{self._directory}/{label}/{STATUS_FILE}")
            if (entry := known.get(label)) is None or entry[0] != stamp:
                entry = stamp, read_status(self._directory, label)
            self._statuses[label] = entry
        unsaved = {label: s.unsaved_report for label, (_, s) in self._services.items() if s}
        reports = [
            unsaved.get(label) or status.report
            for label, (_, status) in self._statuses.items()
            if not status.is_withdrawn
        ]
        if len(reports) > DEPLOYMENTS_MAX:
            reports.sort(key=lambda report: judge_report(report) not in PROBLEM_STATES)
        return tuple(reports[:DEPLOYMENTS_MAX])

    def list_announced(self) -> tuple[str, ...]:
        """Return the `.local` names that the announcer reports, as of the last `list_reports`."""
        names: set[str] = set()
        for _, status in self._statuses.values():
            names.update(status.announced, (one.name for one in status.yielded))
        return tuple(sorted(names)[:NAMES_MAX])

    def get_directory_stamp(self) -> int:
        """Return a number that changes when a command adds, changes or removes a service."""
        return _get_change_stamp(str(self._directory))

    def _list_labels(self) -> list[str]:
        try:
            names = os.listdir(self._directory)  # noqa: PTH208 (runs often, and Path is slow)
        except FileNotFoundError, NotADirectoryError:
            return []
        labels = (name.removesuffix(".json") for name in names if name.endswith(".json"))
        return sorted(label for label in labels if label in self._services or is_dns_name(label))

    def _try_migrate_legacy_directory(self) -> None:
        host = self._node.store.host
        if boottime_ms() >= self._move_due_ms:
            try:
                self._is_migrated = service_files.migrate_legacy_directory(self._node.paths, host)
                self._may_have_legacy_services = False
            except OSError as error:
                self._move_due_ms = boottime_ms() + MOVE_RETRY_MS
                detail = f"cannot move the service certificates: {error}"
                log(EventName.CERTIFICATE_RENEWAL_FAILED, host=host, detail=detail)

    def _load_if_changed(self, label: str) -> renewer.ServiceRenewer | None:
        """Return a service, reading its file if that has changed. None if it cannot be read."""
        file = f"{self._directory}/{label}.json"
        stamp = _get_change_stamp(file)
        known = self._services.get(label)
        if known is not None and known[0] == stamp:
            return known[1]
        service = None
        try:
            saved = SavedService.decode(Path(file).read_bytes())
            service = renewer.ServiceRenewer(self._node, self._directory, label, saved)
        except FileNotFoundError:
            pass  # just removed by `certmesh cert remove`
        except (MeshError, OSError) as error:
            reason = error.detail if isinstance(error, MalformedMessageError) else error
            report_corrupt_config(self._directory, label, str(reason))
        self._services[label] = stamp, service
        return service


def _copy_ahead_for_shared_units(services: list[renewer.ServiceRenewer]) -> None:
    counts = Counter(unit for service in services for unit in service.units)
    for service in services:
        if any(counts[unit] > 1 for unit in service.units):
            service.copy_trust_files_ahead()


def _get_change_stamp(file: str) -> int:
    try:
        status = os.stat(file)  # noqa: PTH116 (runs often, and Path is slow)
    except OSError:
        return 0
    return status.st_ctime_ns + status.st_ino  # two replacements can share a timestamp
