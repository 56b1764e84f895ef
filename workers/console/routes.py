"""The admin API's route table: the declared endpoints, and the routes that are written by hand."""

from broker.wire import console_api
from broker.wire.hosts import approval, enrollment
from broker.wire.hosts.renewal import HookTestReply
from broker.wire.node import GetStatus, StatusView
from workers.console.audit import AUDIT_ROUTES
from workers.console.composite_handlers import RUNS_SHOWN, LocalNodeAPIHandler
from workers.console.deployments import DEPLOYMENT_ROUTES
from workers.console.endpoints import ENDPOINT_ROUTES
from workers.console.failover import FAILOVER_ROUTES
from workers.console.guests import GUEST_ROUTES
from workers.console.inventory import INVENTORY_ROUTES
from workers.console.members import LIMIT_MEMBERS, ROSTER_ROUTES
from workers.console.notifications import NOTIFICATION_ROUTES
from workers.console.prometheus_service_discovery import DISCOVERY_ROUTES
from workers.console.ssh import SSH_ROUTES
from workers.console.trust import TRUST_ROUTES
from workers.shared.httpserver.routes import IntQueryParameter, Route, StrQueryParameter

APPROVAL_STATES = ("pending", "approved", "denied", "expired", "issued")
LIMIT_ENROLLMENT = IntQueryParameter(
    name="limit", summary="Maximum number of results.", default=200
)
LIMIT_RUNS = IntQueryParameter(name="limit", summary="Maximum number of runs.", default=RUNS_SHOWN)


NODE_ROUTES = (
    Route(
        method="GET",
        path="/v1/status",
        summary="Get the status of the mesh and this host.",
        build_request=lambda request: GetStatus(limit=request.get_int_query_parameter("limit")),
        reply=StatusView,
        scope="read",
        query=(LIMIT_MEMBERS,),
    ),
)


ENROLLMENT_ROUTES = (
    Route(
        method="GET",
        path="/v1/invites",
        summary="List current invites.",
        build_request=lambda request: enrollment.ListInvites(
            limit=request.get_int_query_parameter("limit")
        ),
        reply=enrollment.InviteListView,
        scope="invite",
        query=(LIMIT_ENROLLMENT,),
    ),
    Route(
        method="GET",
        path="/v1/approvals",
        summary="List pending and decided approval requests.",
        build_request=lambda request: approval.ListApprovals(
            state=request.query.get("state", ""), limit=request.get_int_query_parameter("limit")
        ),
        reply=approval.ApprovalListView,
        scope="approve",
        query=(
            StrQueryParameter(
                name="state", summary="Only requests in this state.", choices=APPROVAL_STATES
            ),
            LIMIT_ENROLLMENT,
        ),
    ),
)


def build_local_node_routes(handler: LocalNodeAPIHandler) -> tuple[Route, ...]:
    """Return the routes that use this machine's settings and files."""
    return (
        Route(
            method="POST",
            path="/v1/invites",
            summary="Create an invite. Its secret is returned only once.",
            body=console_api.CreateInviteBody,
            reply=console_api.InviteCreated,
            serve=handler.create_invite,
            scope="invite",
            statuses=(201,),
        ),
        Route(
            method="GET",
            path="/v1/certificate",
            summary="Get this host's certificate details and file paths.",
            reply=console_api.CertificateView,
            serve=handler.certificate,
            scope="read",
        ),
        Route(
            method="GET",
            path="/v1/hooks",
            summary="List this host's hooks.",
            reply=console_api.HooksView,
            serve=handler.hooks,
        ),
        Route(
            method="POST",
            path="/v1/hooks/test",
            idempotent=False,
            summary="Run a hook of this host now, with CERTMESH_DRY_RUN=1.",
            body=console_api.RunHookTestBody,
            build_request=handler.build_hook_test_request,
            defer=handler.get_hook_test_timeout_ms,
            reply=HookTestReply,
            scope="admin",
        ),
        Route(
            method="GET",
            path="/v1/hooks/runs",
            summary="List hook runs, newest first.",
            reply=console_api.HookRunsView,
            serve=handler.list_hook_runs,
            query=(
                StrQueryParameter(name="name", summary="Only runs of this hook."),
                LIMIT_RUNS,
            ),
        ),
    )


BROKER_ROUTES = (
    ENDPOINT_ROUTES
    + NODE_ROUTES
    + ENROLLMENT_ROUTES
    + ROSTER_ROUTES
    + GUEST_ROUTES
    + INVENTORY_ROUTES
    + DEPLOYMENT_ROUTES
    + SSH_ROUTES
    + FAILOVER_ROUTES
    + AUDIT_ROUTES
    + TRUST_ROUTES
    + NOTIFICATION_ROUTES
    + DISCOVERY_ROUTES
)
