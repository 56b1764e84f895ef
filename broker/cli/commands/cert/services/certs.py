"""`certmesh cert list|renew` for this host's service certificates, and their files."""

import os
import shlex
import shutil
from contextlib import AbstractContextManager, nullcontext, suppress
from pathlib import Path
from typing import Any, Self

import click
import msgspec
from msgspec.structs import replace

from broker.cli.api import service_grants
from broker.cli.api.client import APIClient
from broker.cli.context import CLIContext
from broker.cli.node.certificates import LeafSummary, read_leaf_summary, read_leaf_use
from broker.cli.node.privileges import run_as_root_if_started_as_root
from broker.cli.terminal.polling import poll_until_result_or_timeout
from broker.common import path_checks
from broker.common.clock import wall_clock_s
from broker.common.deploy.service import (
    COMMAND_LOCK_FILE,
    CommandRequest,
    SavedService,
    ServiceDescription,
    ServiceStatus,
    read_config,
    read_request,
    read_status,
)
from broker.common.display import vocabulary
from broker.common.display.formatting import format_rfc3339, short_serial
from broker.common.display.services import format_names
from broker.common.duration import format_due_in
from broker.common.errors import (
    ConflictError,
    MalformedMessageError,
    MeshError,
    NotFoundError,
    RenewalFailedError,
)
from broker.common.host import service_files
from broker.common.runtime import locks
from broker.common.runtime.exit_codes import Exit
from broker.common.runtime.files import ensure_private_directory, write_atomic_keep_group_read
from broker.common.sentences import Command, Sentence, Wording
from broker.common.text import abbreviate_list
from broker.wire.certificates.deployments import DeploymentReport, SourceFault, judge_report
from broker.wire.console_api import CertificateView
from broker.wire.hostname import is_dns_name
from broker.wire.hosts.renewal import WakeRenewalWorkers
from broker.wire.monitoring.problems import ProblemCode
from broker.wire.stored_wording import read_commands

WAKE_TIMEOUT_MS = 1_000
REQUEST_TIMEOUT_MS = 30_000
APPROVAL_TIMEOUT_MS = 900_000
"""How long a person at a terminal waits for an operator."""
DECISION_WAIT_MS = 3_000
"""The node learns within this time that a recent request was approved or denied."""


class ServiceFiles(msgspec.Struct, frozen=True):
    """The node's files for the service `label`, which need not exist yet."""

    host: str
    directory: Path
    label: str

    @classmethod
    def open(cls, ctx: CLIContext, api: APIClient, label: str = "") -> Self:
        """Locate the files of a running node."""
        host = api.get("/v1/certificate", CertificateView).host
        return cls(host, service_files.find_directory(ctx.paths, host), label)

    @property
    def path(self) -> Path:
        """The directory with the service's certificate versions."""
        return self.directory / self.label

    @property
    def config_file(self) -> Path:
        return self.directory / f"{self.label}.json"

    def list_labels(self) -> list[str]:
        return sorted(f.stem for f in self.directory.glob("*.json") if is_dns_name(f.stem))

    def read_config(self) -> ServiceDescription | None:
        return read_config(self.directory, self.label)

    def read_request(self) -> CommandRequest:
        return read_request(self.directory, self.label)

    def read_status(self) -> ServiceStatus:
        return read_status(self.directory, self.label)

    def read_leaf(self) -> LeafSummary | None:
        """Return the live certificate. Another program's has only the names of this service."""
        try:
            leaf = read_leaf_summary(self.path / "live" / "cert.pem")
        except MalformedMessageError, FileNotFoundError:
            return None
        config = self.read_config()
        return replace(leaf, names=config.source.names) if config and config.source else leaf

    def read_use(self) -> str:
        """Return whether the live certificate is for a `server` or a `client`, or "" if unknown."""
        return read_leaf_use(self.path / "live" / "cert.pem")

    def submit(self, config: ServiceDescription, request: CommandRequest) -> CommandRequest:
        """Hand a request to the node, and return it with its new ID."""
        # Importing `secrets` would load OpenSSL into every `cert list`.
        request = replace(request, request_id=os.urandom(8).hex())
        _ensure_directory(self.directory)
        _ensure_directory(self.path)
        self.save(config, request)
        return request

    def lock_for_command(self) -> AbstractContextManager[bool]:
        _ensure_directory(self.directory)
        _ensure_directory(self.path)
        return locks.lock_file(self.path / COMMAND_LOCK_FILE, blocking=True)

    def save(self, config: ServiceDescription, request: CommandRequest) -> None:
        write_atomic_keep_group_read(self.config_file, SavedService(config, request).encode())

    def delete(self, ctx: CLIContext, *, keep_files: bool) -> str:
        """Undo `cert add` on this host. Return the directory whose copies were deleted, or ""."""
        from broker.cli.commands.cert.services import destination  # noqa: PLC0415 (`cert list` is faster without)
        from broker.cli.service import polkit  # noqa: PLC0415

        config = self.read_config()
        status = self.read_status()
        if config and status.is_withdrawn and not _is_empty(config.place):
            keep_files = True  # it never had copies, so these are someone else's
        # A renewal in progress would write a new key after the old one is gone.
        with locks.lock_directory(self.directory, blocking=True) if config else nullcontext():
            emptied = destination.undo(ctx, self.label, config, keep=keep_files)
            if config is not None and config.command:
                polkit.remove_polkit_rule_for_hook(ctx.home, self.label)
            self.config_file.unlink(missing_ok=True)
            shutil.rmtree(self.path, ignore_errors=True)
        if status.wants_names or status.is_refused:
            self._cancel_requests(ctx, is_pending=status.awaits_approval)
        return emptied

    def _cancel_requests(self, ctx: CLIContext, *, is_pending: bool) -> None:
        try:
            service_grants.cancel_requests(ctx.create_api_client(), self.label)
        except MeshError as error:
            if is_pending:
                ctx.screen.warn(
                    ProblemCode.SERVICE_PROBLEM,
                    t"its request for names is still pending ({error.detail}); run "
                    t"{Command(f'certmesh approval deny {self.label}', on='the primary')}",
                    self.label,
                )

    def release(self, ctx: CLIContext, names: tuple[str, ...] = ()) -> bool:
        """Give up these names, or the whole grant. Return whether this host had them."""
        report = self.read_status().report
        serial = report.serial if (report.not_after or 0) > wall_clock_s() else ""
        reply = service_grants.release(ctx.create_api_client(), self.label, names, serial)
        if reply.is_serial_unknown:
            ctx.screen.warn(
                ProblemCode.SERVICE_PROBLEM,
                t"the certificate in use stays valid, because the CA lost it in a restore or a "
                t"failover; run {Command(f'certmesh cert revoke {serial}', on='the primary')}",
                self.label,
            )
        return reply.changed

    def read_answer(self, request: CommandRequest) -> ServiceStatus | None:
        status = self.read_status()
        return status if status.request_id == request.request_id and not status.is_probing else None

    def wait(
        self, ctx: CLIContext, config: ServiceDescription, request: CommandRequest
    ) -> ServiceStatus | None:
        """Wait for the node to carry out a request. Return None if it has not answered in time."""

        def read_answer(*, approved: bool) -> ServiceStatus | None:
            status = self.read_answer(request)
            return None if status and approved and status.awaits_approval else status

        wake_node(ctx)
        timeout_ms = compute_timeout_ms(config)
        status = poll_until_result_or_timeout(
            lambda: read_answer(approved=False), ctx.get_timeout_ms_or_default(timeout_ms)
        )
        if status is None or not status.awaits_approval:
            return status
        if not ctx.json:
            ctx.screen.print_note(read_commands(status.report.detail))
            rest = (
                ", but you must repeat this command to write the site" if config.unfinished else ""
            )
            ctx.screen.print_note(f"waiting; if you press Ctrl-C, the request stays open{rest}")
        timeout_ms = APPROVAL_TIMEOUT_MS if ctx.is_interactive else timeout_ms
        return (
            poll_until_result_or_timeout(
                lambda: read_answer(approved=True), ctx.get_timeout_ms_or_default(timeout_ms)
            )
            or status
        )


def compute_timeout_ms(config: ServiceDescription) -> int:
    """Return how long the node may take for a request. A rollback reloads a second time."""
    reloads = 2 * (bool(config.command) + config.destination.has_reload)
    probe_ms = config.probe_wait_ms if config.probes else 0
    return REQUEST_TIMEOUT_MS + probe_ms + reloads * config.hook_timeout_ms


def wake_node(ctx: CLIContext) -> None:
    """Have the node look for requests now. If this fails, it does so within a few seconds."""
    with suppress(MeshError):
        api = ctx.create_api_client()
        api.limit_timeout(WAKE_TIMEOUT_MS)
        api.call(WakeRenewalWorkers())


def check_label(label: str) -> None:
    """Raise a usage error unless `label` can name a service's files."""
    if not is_dns_name(label):
        raise click.UsageError(
            f"SERVICE cannot be {label!r}; use lowercase letters, digits, hyphens and dots, "
            "such as wiki or wiki.home.arpa"
        )
    if label.endswith(".json"):
        raise click.UsageError(f"SERVICE must not end in .json: {label}")


def _is_empty(place: str) -> bool:
    """Return whether `place` is a readable directory with nothing in it."""
    with run_as_root_if_started_as_root(), suppress(OSError):
        return bool(place) and not any(Path(place).iterdir())
    return False


def _ensure_directory(directory: Path) -> None:
    """Create a private directory, owned like its parent if the caller is root.

    The parent directory's owner is the user that runs renewals.
    """
    if path_checks.is_dir(directory):
        return
    ensure_private_directory(directory)
    if os.geteuid() == 0:
        parent_stat = directory.parent.stat()
        os.chown(directory, parent_stat.st_uid, parent_stat.st_gid, follow_symlinks=False)


def build_incomplete_error(
    ctx: CLIContext, summary: str, status: ServiceStatus | None, *, is_retried: bool = True
) -> ConflictError:
    """Build the error for a request that failed or timed out.

    `is_retried` says whether the node goes on with the request by itself.
    """
    if status is not None and (fault := _get_source_fault(status.report)):
        return ConflictError(f"{summary}: {fault.reason}", hint=read_commands(fault.remedy))
    detail = (status and read_commands(status.fault)) or "no response from the node yet"
    if status is not None and status.awaits_approval:
        hint: Wording = "after the approval, this host finishes by itself; check with"
    elif status is not None and status.report.needs_restart:
        hint = "then check with"
    elif status is not None and status.is_paused:
        hint = "find the cause in the service's log, fix it and repeat this command; check with"
    elif not is_retried:
        hint = "repeat this command later, as this host retries only renewals that are due; see"
    else:
        hint = "this host keeps retrying; check progress with"
    if status is not None and status.remedy:
        hint = Sentence(t"{read_commands(status.remedy)}; {hint}")
    return ConflictError(t"{summary}: {detail}", hint=t"{hint}: {ctx.format_command('cert list')}")


def _get_source_fault(report: DeploymentReport) -> SourceFault | None:
    return report.source.fault if report.source else None


def renew_service(ctx: CLIContext, label: str, *, wait: bool, dry_run: bool) -> int:
    """Renew and deploy one service's certificate."""
    service = ServiceFiles.open(ctx, ctx.create_api_client(), label)
    if not is_dns_name(label) or (config := service.read_config()) is None:
        raise NotFoundError(
            f"this host has no certificate for a service {label!r}",
            hint=t"see {ctx.format_command('cert list')}; for the host certificate, omit the name",
        )
    earlier = service.read_status()
    if earlier.is_withdrawn:
        raise NotFoundError(
            t"{label} was not added: {read_commands(earlier.report.detail)}",
            hint=t"fix that, and run the line from {ctx.format_command(f'cert show {label}')}",
        )
    before = after = earlier.report
    request = service.read_request()
    if not dry_run:
        names = request.names if earlier.wants_names else ()
        request = service.submit(config, replace(request, renew=True, names=names))
    if wait and not dry_run:
        status = service.wait(ctx, config, request)
        after = status.report if status else before
        if after.needs_restart and after.stored[:1] != before.stored[:1]:
            after = replace(after, serial=after.stored[0].serial)  # in the files, but not served
        elif not _has_renewed(config, before, status):
            is_retried = status is None or after.step != "issue" or bool(config.source)
            summary = f"{label} was not renewed"
            error = build_incomplete_error(ctx, summary, status, is_retried=is_retried)
            raise RenewalFailedError(error.marked_detail, hint=error.marked_hint)
    if ctx.json:
        payload = {"host": service.host, "service": label, "dry_run": dry_run}
        payload |= {"before": before.serial, "after": after.serial}
        ctx.screen.print_json_at_end(
            "cert-renew", payload | {"renewed": after.differs_from(before.serial, before.chain)}
        )
    else:
        ctx.screen.line(_describe_renewal(config, before, after, wait=wait, dry_run=dry_run))
        _mention_gained_names(ctx, after)
    if after is not before and after.detail:
        ctx.screen.warn(ProblemCode.SERVICE_PROBLEM, read_commands(after.detail), label)
        return Exit.ATTENTION
    return Exit.OK


def _describe_renewal(
    config: ServiceDescription,
    before: DeploymentReport,
    after: DeploymentReport,
    *,
    wait: bool,
    dry_run: bool,
) -> str:
    label = config.label
    source = config.source
    if dry_run:
        action = f"look in {source.certificate} to renew" if source else "renew"
        return f"would {action} {label} ({short_serial(before.serial)})"
    if not wait:
        return f"requested renewal of {label}"
    if after.serial == before.serial and after.differs_from(before.serial, before.chain):
        outcome = f"{label} has a new chain for {short_serial(after.serial)}"
        state = f", {judge_report(after)}"
    elif source and after.serial == before.serial:
        outcome = f"{source.certificate} has no new certificate"
        state = f"; {label} is {judge_report(after)}"
    else:
        serials = " -> ".join(short_serial(one.serial) for one in (before, after) if one.serial)
        outcome = f"{label} renewed: {serials}"
        state = f", {judge_report(after)}"
    # A source's fault gets a warning of its own, and says nothing about what is served.
    return outcome if _get_source_fault(after) else outcome + state


def _mention_gained_names(ctx: CLIContext, report: DeploymentReport) -> None:
    if ctx.json or report.source is None or not (gained := report.source.gained):
        return
    options = " ".join(f"--add-name {shlex.quote(name)}" for name in gained)
    ctx.screen.print_note(
        t"the certificate of {report.label} has gained {abbreviate_list(gained)}; if this server "
        t"has that name, run {ctx.format_command(f'cert edit {report.label} {options}')}, and "
        t"otherwise the same with --remove-name"
    )


def _has_renewed(
    config: ServiceDescription, before: DeploymentReport, status: ServiceStatus | None
) -> bool:
    """A source that has nothing new is no failure, so that a timer may run `cert renew`."""
    if status is None or status.report.state not in {"served", "installed", "stale"}:
        return False
    if status.report.serial != before.serial:
        return True
    return bool(config.source) and not status.source_fault_at and status.report.state != "stale"


def print_service_certificates(ctx: CLIContext) -> int:
    """List the service certificates on this host, and return 3 if any of them needs attention."""
    services = ServiceFiles.open(ctx, ctx.create_api_client())
    is_decided = _wait_for_decisions(services)
    rows = build_rows(ctx, services, services.list_labels())
    added = [row for row in rows if row["names"] or not row["refusal"]]
    if ctx.json:
        ctx.screen.print_json_at_end("cert-list", {"services": rows})
    elif not added:
        ctx.screen.print_note(
            t"no service certificates; to add one: {Command('certmesh cert add SERVICE')}"
        )
    else:
        ctx.screen.print_table(
            ("SERVICE", "EXPIRES IN", "STATE", "NAMES", "FILES"),
            [
                (
                    r["service"],
                    r["ends_in"],
                    format_state(r),
                    format_names(r["names"], r["issuer"]),
                    r["files"],
                )
                for r in added
            ],
        )
    for row in rows:
        if row["refusal"] and not ctx.json:
            outcome = "keeps its names" if row in added else "was not added"
            ctx.screen.print_note(t"{row['service']} {outcome}: {row['refusal']}")
        _mention_gained_names(ctx, replace(services, label=row["service"]).read_status().report)
        if row["trouble"]:
            ctx.screen.report(
                ProblemCode.SERVICE_PROBLEM, t"{row['service']}: {row['trouble']}", row["service"]
            )
    if not is_decided and not ctx.json:
        ctx.screen.print_note("if you have just approved it, this host finishes at its next check")
    return Exit.ATTENTION if any(row["trouble"] for row in rows) else Exit.OK


def _wait_for_decisions(services: ServiceFiles) -> bool:
    """Let the node ask once more about pending requests, and return whether none is left."""
    listed = [replace(services, label=label) for label in services.list_labels()]

    def poll() -> bool | None:
        return None if any(one.read_status().awaits_approval for one in listed) else True

    return bool(poll_until_result_or_timeout(poll, DECISION_WAIT_MS))


def build_rows(ctx: CLIContext, services: ServiceFiles, labels: list[str]) -> list[dict[str, Any]]:
    """Describe services of this host. Their files are the freshest, but show no revocation."""
    revoked = {}
    with suppress(MeshError):
        entries = service_grants.list_deployed(ctx.create_api_client(), services.host)
        revoked = {one.serial: one.detail for one in entries if one.state == "revoked"}
    return [_build_row(replace(services, label=label), revoked) for label in labels]


def _build_row(service: ServiceFiles, revoked: dict[str, str]) -> dict[str, Any]:
    config = service.read_config()
    leaf = service.read_leaf()
    status = service.read_status()
    report = status.report
    if status.is_withdrawn:
        status = replace(status, refusal=report.detail)
        report = replace(report, detail="")
    if report.serial in revoked:
        report = replace(report, verdict="revoked", detail=revoked[report.serial])
    not_after = report.not_after or (leaf.not_after if leaf else None)
    if leaf and config and config.kept:
        leaf = replace(leaf, names=(config.kept.name,))
        not_after = not_after if report.detail else None  # it would pass for the site's
    corrupt = Sentence(
        t"{service.config_file} is corrupt; for the line that sets it up again, run "
        t"{Command(f'certmesh cert edit {service.label}')}"
    )
    return {
        "service": service.label,
        "names": list(leaf.names) if leaf else [],
        "not_after": None if not_after is None else format_rfc3339(not_after),
        "ends_in": format_due_in(not_after, wall_clock_s()),
        "files": (config and config.place) or str(service.path / "live"),
        "trouble": read_commands(report.detail) if config else corrupt,
        "served": "installed" if report.is_backend_down or report.is_unverified else report.state,
        "state": "expired" if not_after and not_after <= wall_clock_s() else judge_report(report),
        "refusal": read_commands(status.refusal),
        "source": report.source.certificate if report.source else "",
        "issuer": report.source.issuer if report.source else "",
        "is_backend_unverified": config is not None and config.is_backend_unverified,
    }


def format_state(row: dict[str, Any]) -> str:
    state = vocabulary.format_deployment(row["state"])
    return vocabulary.add_backend_remark(state, is_unverified=row["is_backend_unverified"])


def list_protected_sites(ctx: CLIContext, service: ServiceFiles) -> list[str]:
    from broker.cli.commands.cert.services import protected_sites  # noqa: PLC0415 (`cert list` is faster without)

    if not ctx.settings.check.sites:
        return []
    issued = []
    for label in service.list_labels():
        one = msgspec.structs.replace(service, label=label)
        config = one.read_config()
        leaf = one.read_leaf()
        if config is not None and leaf is not None:
            issued.append(protected_sites.Service(label, leaf.names, config.probes))
    return protected_sites.list_own(ctx, service.label, issued)
