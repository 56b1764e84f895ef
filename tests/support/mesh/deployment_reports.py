"""Have an in-process host report its services, and read what the key holders make of that."""

from msgspec.structs import replace

from broker.common.units import HOUR_S
from broker.wire.certificates.deployments import DeploymentReport, DeploymentsView, ListDeployments
from broker.wire.certificates.guests import (
    AuthorizeServiceCertificate,
    GuestView,
    IssueServiceCertificate,
)
from broker.wire.hosts.renewal import RenewalAnswer
from broker.wire.ids import Service
from broker.wire.monitoring.metrics import GetMetrics, Metric, MetricsView
from broker.wire.node import GetStatus, StatusView
from tests.support.mesh.in_process_broker import make_csr
from tests.support.mesh.in_process_mesh import InProcessMesh, InProcessNode
from tests.support.mesh.notification_helpers import run_notification_checks


def issue(mesh: InProcessMesh, host: str = "nas", label: str = "wiki") -> DeploymentReport:
    """Issue a ten-hour certificate for a service, and return the report of its deployment."""
    grant = AuthorizeServiceCertificate(label, (f"{label}.home.arpa",), None, host, "ann")
    primary = mesh.primary()
    primary.ask(Service.CONSOLE, replace(grant, lifetime_s=10 * HOUR_S), GuestView)
    request = IssueServiceCertificate(label=label, csr=make_csr(label), peer=mesh[host].peer)
    issued = primary.receive(request, RenewalAnswer).issued
    return DeploymentReport(label, "served", serial=issued.serial, not_after=issued.not_after)


def report(mesh: InProcessMesh, *reports: DeploymentReport, host: str = "nas") -> None:
    mesh[host].deployments = reports
    mesh[host].report_own_certificate()
    run_notification_checks(mesh)


def get_status(node: InProcessNode) -> StatusView:
    return node.ask(Service.CONSOLE, GetStatus(), StatusView)


def list_states(node: InProcessNode, host: str = "nas") -> dict[str, str]:
    view = node.ask(Service.CONSOLE, ListDeployments(host), DeploymentsView)
    return {entry.name: entry.state for entry in view.deployments if entry.kind == "service"}


def read_metric(node: InProcessNode, metric: Metric) -> dict[tuple[str, ...], float]:
    view = node.ask(Service.CONSOLE, GetMetrics(), MetricsView)
    return {sample.labels: sample.value for sample in view.readings if sample.metric == metric.name}
