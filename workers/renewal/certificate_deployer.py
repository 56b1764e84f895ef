"""Installs an X.509 certificate, and drives its deployment through `deployment.machine`.

The host certificate and every service certificate go through this code. They differ only in their
hooks and their `DeploymentRules`.

A certificate that failed to deploy stays on disk and is retried before a new one is requested. A
deployment that a kill or shutdown has interrupted continues at the next start. If the saved state
does not name the live certificate, that certificate's hooks still have to run.
"""

import contextlib
from collections.abc import Callable, Iterator, Sequence
from functools import cached_property

import msgspec

from broker.common.errors import CSRRejectedError, NotFoundError
from broker.common.runtime import locks
from broker.common.runtime.files import ensure_private_directory
from broker.common.runtime.log_events import EventName
from broker.common.runtime.logs import log
from broker.common.settings.sections import RenewalSettings
from broker.common.units import UnixSeconds
from broker.wire.console_api import HookRun
from broker.wire.hosts.renewal import ReportOwnCertificate
from broker.wire.processes.work import DryRunHookResult, InstallResult
from workers.renewal import outcomes, reusable_certificate
from workers.renewal.client_paths import ClientPaths, HostPath
from workers.renewal.deployment import driver, host_report, machine
from workers.renewal.deployment.observer import DeploymentObserver
from workers.renewal.deployment.records import (
    DeploymentHealth,
    DeploymentProgress,
    DeploymentRecord,
    DeploymentRules,
    Observation,
)
from workers.renewal.deployment.state_file import StateFile
from workers.renewal.deployment.tls_target import TLSTarget
from workers.renewal.hookset import HookSet, build_hook_environment
from workers.renewal.probe import TLSPortProber
from workers.shared.certificates.leaf_validation import parse_certificate
from workers.shared.certificates.store import CertificateStore, RepairResult
from workers.shared.certificates.store import InstallResult as StoredResult
from workers.shared.certificates.versions import LiveCertificate


class CertificateDeployer(msgspec.Struct, dict=True):
    """Deploys the certificates of one host or service.

    Attributes:
        policy: The `[renewal]` settings, with the probes of this certificate.
        server_name: The SNI name for probes.
        paths: A service's client paths, which are probed instead.
    """

    store: CertificateStore
    hooks: HookSet
    prober: TLSPortProber
    policy: RenewalSettings
    server_name: str
    rules: DeploymentRules = DeploymentRules()
    paths: tuple[ClientPaths, ...] = ()
    _logged_damage: str = ""

    @cached_property
    def observer(self) -> DeploymentObserver:
        paths = self.paths or [
            HostPath(self.prober, target, self.store.directory, self.server_name)
            for target in self.policy.probe
        ]
        return DeploymentObserver(self.hooks, self.prober, self.rules, paths)

    @cached_property
    def state_file(self) -> StateFile:
        return StateFile(self.store)

    def install_and_deploy(
        self, leaf: bytes, issuing: bytes, *roots: bytes, cross: bytes = b""
    ) -> InstallResult:
        """Install and deploy a certificate for the pending key, and return the result."""
        return self.deploy_new(lambda: self.store.install(leaf, issuing, *roots, cross=cross))

    def deploy_new(self, install: Callable[[], StoredResult]) -> InstallResult:
        """Deploy the certificate that `install` makes live, and return the result.

        Raises:
            MeshError: The certificate was not installed, and nothing changed.
        """
        before = self.store.load_live_certificate()
        event = outcomes.choose_issued_or_renewed_hook_event(before)
        self._run_pre_hooks(event, before)
        # Hold the lock so that a worker starting now does not treat this deployment as interrupted.
        with self._try_lock_deployment():
            installed = install()
            live = self.store.load_live_certificate()
            if live is None or live.serial != installed.serial:
                raise NotFoundError(
                    "a concurrent installation has already replaced this certificate"
                )
            log(EventName.CERTIFICATE_INSTALLED, host=live.host, serial=live.serial)
            return self._deploy(live, event, installed.previous)

    def find_undeployed_certificate(
        self, criteria: reusable_certificate.CertificateDeploymentRequirements, now: UnixSeconds
    ) -> LiveCertificate | None:
        """Return a certificate on disk that still has to be deployed, if there is one.

        This is either a version newer than the live one, or the live one if
        its hooks or probes failed. The live one is not returned when the operator requested a new
        certificate (`criteria.max_age_s`).
        """
        pending = reusable_certificate.find_newer_undeployed(self.store, criteria, now)
        health = self.state_file.read().health
        if pending is not None or criteria.max_age_s or not health.needs_retry:
            return pending
        live = self.store.load_live_certificate()
        if live is None or live.serial != health.serial:
            return None
        return live if reusable_certificate.is_certificate_reusable(live, criteria, now) else None

    def redeploy(self, certificate: LiveCertificate) -> InstallResult:
        """Deploy a previously installed certificate again. Raises the same errors as `install`."""
        before = self.store.load_live_certificate()
        is_live = before is not None and before.version == certificate.version
        first = is_live and not self.store.get_previous_version_name()
        event: outcomes.HookEvent = "issued" if first else "renewed"
        self._run_pre_hooks(event, before)
        with self._try_lock_deployment():
            live = (
                certificate
                if is_live
                else self.store.reactivate_rolled_back_version(certificate.version)
            )
            log(EventName.CERTIFICATE_REDELIVERED, host=live.host, serial=live.serial)
            # A certificate that was already live is not rolled back. That decision was made on its
            # first deployment.
            return self._deploy(live, event, "" if is_live or before is None else before.version)

    def resume_interrupted_deployment(self) -> None:
        """Finish an interrupted deployment, whose hooks may not have run."""
        if self._find_interrupted() is None:
            return
        with self._try_lock_deployment() as acquired:
            if acquired and (live := self._find_interrupted()):
                state = self.state_file.read()
                self._drive(live, state if _describes(state, live) else self._begin_again(live))

    def repair_live_certificate(self, roots: Sequence[bytes]) -> bool:
        """Restore an intact version if the live certificate is damaged, and return whether it did.

        After a restore the hooks must run again, because services may have loaded the damaged
        files.

        Args:
            roots: The currently trusted roots, in DER.
        """
        try:
            repair = self.store.repair_live_version(
                [parse_certificate(der, "root certificate") for der in roots]
            )
            if repair is not None and repair.version:
                self.hooks.clear_finished_hook_attempts()
                if live := self.store.load_live_certificate():
                    self._save(self._begin_again(live))
        except OSError as error:
            repair = RepairResult(f"repair failed: {error}", "")
        detail = repair.detail if repair is not None else ""
        if repair is not None and detail != self._logged_damage:
            log(
                EventName.CERTIFICATE_DAMAGED,
                host=self.store.host,
                detail=detail,
                version=repair.version,
            )
        self._logged_damage = detail
        return repair is not None and bool(repair.version)

    def check_ports(self, *, wait: bool = False) -> None:
        """Observe the service if that is due. This also advances a deployment that is under way.

        With `wait`, block while a port that has just gone silent may be restarting.
        """
        state = self.state_file.read()
        if (live := self._load_if_check_is_due(state)) is None:
            return
        is_idle = state.progress.phase == "done"
        with (
            contextlib.nullcontext(enter_result=True)
            if is_idle
            else self._try_lock_deployment() as acquired
        ):
            seen = self.observer.observe(live, state, wait=wait) if acquired else None
            # Another worker may have deployed a certificate in the meantime.
            if seen is not None and self.state_file.read() == state:
                self._drive(live, state, seen)

    def plan_probes_ahead(self) -> Callable[[], object] | None:
        """Return the probes of the next `check_ports`, if it is due, for `probe.run_together`."""
        state = self.state_file.read()
        live = self._load_if_check_is_due(state)
        return self.observer.plan_probes_ahead(live, state) if live else None

    def reset_retries(self) -> None:
        self.state_file.write(machine.reset_retries(self.state_file.read()))

    def describe_state(self) -> DeploymentHealth | None:
        """Return what was last observed, if anything."""
        health = self.state_file.read().health
        return health if health.serial else None

    def build_deployment_report(self) -> ReportOwnCertificate:
        return host_report.build(self.store, self.describe_state())

    def run_hooks_for_event(self, event: str) -> list[HookRun]:
        """Run the hooks for a node event, and return the runs that failed."""
        environment = build_hook_environment(self.store, self.store.load_live_certificate())
        return outcomes.select_failed(self.hooks.run("deploy", event, environment))

    def dry_run_hook(self, name: str) -> DryRunHookResult:
        """Run one hook with CERTMESH_DRY_RUN=1 and return its result.

        Raises:
            NotFoundError: No hook has that name.
        """
        command = self.hooks.find_hook(name)
        if command is None:
            raise NotFoundError(f"this host has no hook named {name}", hint="certmesh hook list")
        environment = build_hook_environment(
            self.store, self.store.load_live_certificate(), dry_run=True
        )
        run = self.hooks.run_single_hook(command, environment)
        return DryRunHookResult(run.exit, round(run.took_s * 1000), run.timed_out)

    def get_max_deployment_duration_ms(self) -> int:
        """Return the maximum total time for hooks and probes."""
        return self.hooks.get_max_total_run_time_ms() + self.prober.get_max_probe_duration_ms(
            self.policy.probe
        )

    def _run_pre_hooks(self, event: outcomes.HookEvent, before: LiveCertificate | None) -> None:
        self.hooks.clear_finished_hook_attempts()
        runs = self.hooks.run("pre", event, build_hook_environment(self.store, before))
        failures = outcomes.select_failed(runs)
        if failures:
            raise CSRRejectedError(
                f"certificate not installed: {outcomes.describe_hook_failures(failures)}",
                hint="fix or remove the hook in hooks.d/pre",
            )

    def _deploy(
        self, live: LiveCertificate, event: outcomes.HookEvent, previous: str
    ) -> InstallResult:
        """Deploy `live`. If the hooks only stage it, `resume_interrupted_deployment` goes on."""
        state = self._begin(live, event, previous)
        self._save(state)
        if self.hooks.stage(event, self.store.live_symlink_path):
            return InstallResult(live.serial, "installed", "", 0)
        return self._drive(live, state)

    def _begin(
        self, live: LiveCertificate, event: outcomes.HookEvent, previous: str
    ) -> DeploymentRecord:
        attempt = DeploymentProgress(
            serial=live.serial,
            not_after=live.not_after,
            event=event,
            previous=previous,
            ports=frozenset(self.policy.probe),
        )
        return machine.begin(self.state_file.read(), attempt)

    def _begin_again(self, live: LiveCertificate) -> DeploymentRecord:
        previous = self.store.get_previous_version_name()
        return self._begin(live, "renewed" if previous else "issued", previous)

    def _drive(
        self, live: LiveCertificate, state: DeploymentRecord, seen: Observation | None = None
    ) -> InstallResult:
        target = TLSTarget(self.store, self.hooks, self.observer, self.policy, live, state.progress)
        seen = target.add_fallback(seen) if seen else None
        health = driver.run(target, state, self.rules, self._save, seen).health
        if health.step == "probe" and health.detail != state.health.detail:
            log(EventName.CERTIFICATE_SERVED_MISMATCH, host=live.host, detail=health.detail)
        return InstallResult(live.serial, health.state, health.detail, target.hook_ms)

    def _save(self, state: DeploymentRecord) -> None:
        before = self.state_file.read()
        if state == before:
            return
        live = self.store.load_live_certificate()
        if live is None or not _describes(state, live):
            return  # this worker was suspended, and another one has deployed a certificate since
        self.state_file.write(state)
        if before.progress.is_pending and not state.progress.is_pending:
            self.hooks.clear_finished_hook_attempts()

    def _find_interrupted(self) -> LiveCertificate | None:
        live = self.store.load_live_certificate()
        state = self.state_file.read()
        if live is None or not _describes(state, live):
            return live
        is_left_to_checks = state.progress.phase == "waiting" and self.rules.is_slow
        return live if state.progress.is_pending and not is_left_to_checks else None

    def _load_if_check_is_due(self, state: DeploymentRecord) -> LiveCertificate | None:
        live = self.store.load_live_certificate() if self.observer.is_due(state) else None
        return live if live is not None and _describes(state, live) else None

    @contextlib.contextmanager
    def _try_lock_deployment(self) -> Iterator[bool]:
        """Try to take the deployment lock without blocking, and yield whether it was acquired."""
        ensure_private_directory(self.store.directory.parent)
        ensure_private_directory(self.store.directory)
        with locks.lock_file(self.store.directory / ".settling", blocking=False) as acquired:
            yield acquired


def _describes(state: DeploymentRecord, live: LiveCertificate) -> bool:
    """Return whether a state accounts for the certificate that is live."""
    progress = state.progress
    if progress.phase == "rolling_back" and live.version == progress.previous:
        return True
    return live.serial == (progress.serial if progress.is_pending else state.health.serial)
