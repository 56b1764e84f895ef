"""Messages behind the dashboard's page of one service. They are not part of the admin API."""

from typing import Literal

from broker.wire import ids
from broker.wire.base import Body, Reply, Request
from broker.wire.certificates.deployments import Deployment, ServiceRenewals
from broker.wire.hosts.replacement import ReplacementStep


class GetService(Request, frozen=True, tag="get-service"):
    """Get what this node knows about a service that its host reports."""

    host: ids.Host
    label: ids.Host


BYPASSED_DETAIL = "has a way around its guard"


class SiteProtection(Body, frozen=True):
    """Who gets into a site, which is a name and a port.

    `verified` means that it has recently refused a revoked client, and `unverified` that it is
    meant to. It is `open` if it asks for no certificate, and `faulty` if it fails the test.
    """

    site: ids.Text
    state: Literal["verified", "unverified", "open", "faulty"]
    detail: ids.Text = ""


class RequestedRenewal(Body, frozen=True):
    """The last renewal that an operator asked for. It is `unchanged` if its source had no other."""

    at: ids.UnixSeconds
    operator: ids.Text
    state: Literal["waiting", "renewed", "unchanged", "failed", "unanswered"]
    detail: ids.Text = ""


class ServiceAlert(Body, frozen=True):
    """An alert that was sent about a service, or its recovery."""

    at: ids.UnixSeconds
    text: ids.Text
    is_fault: bool


class PendingApproval(Body, frozen=True):
    """A service's request for names, which waits for an operator."""

    approval_id: ids.Hex
    names: tuple[ids.Text, ...]


class ServiceView(Reply, frozen=True, tag="service-view"):
    """One service. `sites` is null if its host does not report them.

    `obstacle` says why its host cannot be asked to renew it, or is empty. `alerts` are the newest
    ones in this node's outbox, and are null if it has no target. `networks` are those that a
    site of `--backend` admits, or empty for the default. They are null without such a site.
    """

    deployment: Deployment
    add_line: ReplacementStep
    sites: tuple[SiteProtection, ...] | None = None
    alerts: tuple[ServiceAlert, ...] | None = None
    renewal: RequestedRenewal | None = None
    obstacle: ids.Text = ""
    networks: tuple[ids.Text, ...] | None = None
    approval: PendingApproval | None = None


class GetSiteTrust(Request, frozen=True, tag="get-site-trust"):
    """Ask whether a device can open the mesh's sites without its root."""


class SiteTrust(Reply, frozen=True, tag="site-trust"):
    """`is_public` means that there are sites, and that each has a publicly trusted certificate."""

    is_public: bool


class RequestServiceRenewal(Request, frozen=True, tag="request-service-renewal"):
    """Ask a host to do what `cert renew` does. Asking again before it answers changes nothing."""

    host: ids.Host
    label: ids.Host
    operator: ids.Text = ""


class TakeServiceRenewals(Request, frozen=True, tag="take-service-renewals"):
    """Get the renewals that this node was asked for. Each is handed out once."""


class ServiceRenewalsView(Reply, frozen=True, tag="service-renewals-view"):
    """The renewals to start now."""

    renewals: ServiceRenewals = ()
