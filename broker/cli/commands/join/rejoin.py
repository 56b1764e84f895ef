"""Prepare a member for `join --again`."""

import contextlib
import shlex

import msgspec
from msgspec.structs import replace

from broker.cli.commands.cert.services.certs import ServiceFiles
from broker.cli.commands.leave import command as leave
from broker.cli.context import CLIContext
from broker.common.deploy.service import (
    LOAD_RECORD_FILE,
    STATUS_FILE,
    TRUST_RECORD_FILE,
    CommandRequest,
    ServiceStatus,
    list_configs,
)
from broker.common.deploy.sites import SITES_FILE
from broker.common.host.service_files import SERVICES_DIR
from broker.common.runtime.files import ensure_private_directory, write_atomic
from broker.common.runtime.unsafe_dirs import read_file_in_untrusted_directory
from broker.common.sentences import Command
from broker.wire.certificates.deployments import DeploymentReport
from broker.wire.monitoring.problems import ProblemCode

UNGRANTED = "it needs a new grant, because this host has joined again"


def discard_identity(ctx: CLIContext, host: str, *, is_same_mesh: bool) -> None:
    """Leave the mesh, in order to join as `host`.

    Servers still present the certificates of the old identity. Within one mesh, their services
    therefore keep their options and go on receiving CRLs, until an operator grants or removes them.
    """
    directory = ctx.paths.certificates / SERVICES_DIR
    configs = list_configs(directory) if is_same_mesh else []
    services = [ServiceFiles(host, directory, config.label) for config in configs]
    grants = list(map(_format_grant, services))
    records = {service.label: _read_trust_records(service) for service in services}
    leave.leave_without_notifying_ca(ctx, keeps_services=bool(services))
    for service, config, grant in zip(services, configs, grants, strict=True):
        ensure_private_directory(ctx.paths.certificates)
        service.submit(replace(config, use=None), CommandRequest())
        for name, content in records[service.label].items():
            write_atomic(service.path / name, content)
        if config.source:  # it needs no grant
            continue
        report = DeploymentReport(service.label, "unknown", verdict="waiting", detail=UNGRANTED)
        write_atomic(service.path / STATUS_FILE, msgspec.json.encode(ServiceStatus(report)))
        remove = ctx.format_command(f"cert remove {service.label}")
        ctx.screen.warn(
            ProblemCode.SERVICE_WAITING,
            t"service {service.label} needs a new certificate; after the join, run "
            t"{Command(grant, on='the primary')}; if it no longer runs here: {remove}",
            service.label,
        )


def _read_trust_records(service: ServiceFiles) -> dict[str, bytes]:
    records = {}
    for name in (TRUST_RECORD_FILE, LOAD_RECORD_FILE, SITES_FILE):
        with contextlib.suppress(OSError):
            records[name] = read_file_in_untrusted_directory(service.path.resolve(), name)
    return {name: content for name, content in records.items() if content}


def _format_grant(service: ServiceFiles) -> str:
    leaf = service.read_leaf()
    words = ["certmesh", "cert", "grant", f"{service.label}@{service.host}"]
    for name in leaf.names if leaf else ("NAME",):
        words += ("--name", name)
    return shlex.join([*words, "--use", "client"] if service.read_use() == "client" else words)
