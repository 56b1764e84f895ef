"""The admin API's route table: node, CA and enrollment routes, plus those of other modules."""

from broker.wire import approval, console_api, enrollment
from broker.wire import authority as wire
from broker.wire.base import Ack
from broker.wire.failover_probes import ListPeers, PeersView
from broker.wire.node import GetNode, GetStatus, ListWorkers, NodeView, StatusView, WorkersView
from broker.wire.renewal import ForceRenewal, HookTestReply
from broker.wire.watchdog import RestartProcess
from workers.console.audit import AUDIT_ROUTES
from workers.console.backups import BACKUP_ROUTES
from workers.console.composite_handlers import RUNS_SHOWN, LocalNodeAPIHandler
from workers.console.deployments import DEPLOYMENT_ROUTES
from workers.console.endpoints import ENDPOINT_ROUTES
from workers.console.failover import FAILOVER_ROUTES
from workers.console.guests import ACME_ROUTES, GUEST_ROUTES
from workers.console.inventory import INVENTORY_ROUTES
from workers.console.key_slots import SLOT_ROUTES
from workers.console.members import LIMIT_MEMBERS, ROSTER_ROUTES
from workers.console.notifications import NOTIFICATION_ROUTES
from workers.console.policy import POLICY_ROUTES
from workers.console.prometheus_service_discovery import DISCOVERY_ROUTES
from workers.console.request_builder import make_broker_request_builder
from workers.console.rollover import ROLLOVER_ROUTES
from workers.console.ssh import SSH_ROUTES
from workers.shared.httpserver.routes import IntQueryParameter, Route, StrQueryParameter

UNLOCK_TIMEOUT_MS = 30_000
APPROVAL_STATES = ("pending", "approved", "denied", "expired", "issued")
LIMIT_ENROLLMENT = IntQueryParameter(
    name="limit", summary="Maximum number of results.", default=200
)
LIMIT_RUNS = IntQueryParameter(name="limit", summary="Maximum number of runs.", default=RUNS_SHOWN)


NODE_ROUTES = (
    Route(
        method="GET",
        path="/v1/status",
        summary="Get the status of the mesh and this node.",
        build_request=lambda request: GetStatus(limit=request.get_int_query_parameter("limit")),
        reply=StatusView,
        scope="read",
        query=(LIMIT_MEMBERS,),
    ),
    Route(
        method="GET",
        path="/v1/node",
        summary="Get this node's role, term and journal position.",
        build_request=make_broker_request_builder(GetNode),
        reply=NodeView,
        scope="read",
    ),
    Route(
        method="GET",
        path="/v1/workers",
        summary="List this node's processes.",
        build_request=make_broker_request_builder(ListWorkers),
        reply=WorkersView,
        scope="read",
    ),
    Route(
        method="POST",
        path="/v1/workers/{name}/restart",
        summary="Restart one of this node's processes.",
        build_request=make_broker_request_builder(RestartProcess, path={"name": "process"}),
        reply=Ack,
        scope="admin",
    ),
    Route(
        method="GET",
        path="/v1/peers",
        summary="List known and discovered nodes.",
        build_request=make_broker_request_builder(ListPeers),
        reply=PeersView,
        scope="read",
    ),
    Route(
        method="POST",
        path="/v1/certificate/renew",
        summary="Renew this node's certificate now.",
        build_request=make_broker_request_builder(ForceRenewal),
        reply=Ack,
        scope="admin",
    ),
)

AUTHORITY_ROUTES = (
    Route(
        method="GET",
        path="/v1/ca",
        summary="Get the CA's certificates and lock state on this node.",
        build_request=make_broker_request_builder(wire.GetCAInfo),
        reply=wire.CAInfoView,
        scope="read",
    ),
    Route(
        method="POST",
        path="/v1/ca/unlock",
        summary="Unlock the CA key with a passphrase.",
        body=console_api.CAPassphraseBody,
        build_request=make_broker_request_builder(wire.UnlockAuthority, utf8=("passphrase",)),
        reply=wire.CAInfoView,
        timeout_ms=UNLOCK_TIMEOUT_MS,
    ),
    Route(
        method="POST",
        path="/v1/ca/reissue",
        summary="Reissue the intermediate CA certificate with other constraints or CRL URL.",
        body=wire.ReissueBody,
        build_request=make_broker_request_builder(
            wire.ReissueIssuingCertificate, utf8=("passphrase",)
        ),
        reply=wire.CAInfoView,
        timeout_ms=UNLOCK_TIMEOUT_MS,
    ),
    Route(
        method="POST",
        path="/v1/ca/renew",
        summary="Renew the intermediate CA certificate under the same root.",
        body=console_api.CAPassphraseBody,
        build_request=make_broker_request_builder(
            wire.RenewIssuingCertificate, utf8=("passphrase",)
        ),
        reply=wire.CAInfoView,
        timeout_ms=UNLOCK_TIMEOUT_MS,
    ),
    Route(
        method="POST",
        path="/v1/ca/install",
        summary="Install a CA certificate cross-signed by an external root.",
        body=console_api.InstallCrossCertificateBody,
        build_request=make_broker_request_builder(wire.InstallCrossCertificate),
        reply=wire.CAInfoView,
    ),
    Route(
        method="POST",
        path="/v1/ca/lock",
        summary="Lock the CA key, removing it from memory.",
        build_request=make_broker_request_builder(wire.LockAuthority),
        reply=wire.CAInfoView,
        scope="admin",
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
        method="DELETE",
        path="/v1/invites/{id}",
        summary="Revoke an unused invite.",
        build_request=make_broker_request_builder(
            enrollment.RevokeInvite, path={"id": "invite_id"}
        ),
        reply=Ack,
        scope="invite",
    ),
    Route(
        method="GET",
        path="/v1/enrollment",
        summary="Get whether TOTP enrollment is enabled.",
        build_request=make_broker_request_builder(enrollment.GetEnrollmentStatus),
        reply=enrollment.EnrollmentView,
        scope="read",
    ),
    Route(
        method="PUT",
        path="/v1/enrollment",
        summary="Enable or disable TOTP enrollment.",
        body=console_api.SetEnrollmentOpenBody,
        build_request=make_broker_request_builder(enrollment.SetTOTPEnrollmentOpen),
        reply=enrollment.EnrollmentView,
        scope="admin",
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
    Route(
        method="GET",
        path="/v1/approvals/{id}",
        summary="Get an approval request.",
        build_request=make_broker_request_builder(approval.GetApproval, path={"id": "approval_id"}),
        reply=approval.ApprovalView,
        scope="approve",
    ),
    Route(
        method="POST",
        path="/v1/approvals/{id}/approve",
        summary="Approve a request.",
        body=console_api.ApprovalDecisionBody,
        build_request=make_broker_request_builder(
            approval.DecideApproval, path={"id": "approval_id"}, constants={"approve": True}
        ),
        reply=approval.ApprovalView,
        scope="approve",
    ),
    Route(
        method="POST",
        path="/v1/approvals/{id}/deny",
        summary="Deny a request.",
        body=console_api.ApprovalDecisionBody,
        build_request=make_broker_request_builder(
            approval.DecideApproval, path={"id": "approval_id"}, constants={"approve": False}
        ),
        reply=approval.ApprovalView,
        scope="approve",
    ),
)


def build_local_node_routes(handler: LocalNodeAPIHandler) -> tuple[Route, ...]:
    """Return the routes that use this machine's settings and files."""
    return (
        Route(
            method="POST",
            path="/v1/invites",
            summary="Create a single-use invite. Its secret is returned only once.",
            body=console_api.CreateInviteBody,
            reply=console_api.InviteCreated,
            serve=handler.create_invite,
            scope="invite",
            statuses=(201,),
        ),
        Route(
            method="GET",
            path="/v1/certificate",
            summary="Get this node's certificate details and file paths.",
            reply=console_api.CertificateView,
            serve=handler.certificate,
            scope="read",
        ),
        Route(
            method="GET",
            path="/v1/hooks",
            summary="List this node's hooks.",
            reply=console_api.HooksView,
            serve=handler.hooks,
        ),
        Route(
            method="POST",
            path="/v1/hooks/test",
            idempotent=False,
            summary="Run a hook of this node now, with CERTMESH_DRY_RUN=1.",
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
    + AUTHORITY_ROUTES
    + ENROLLMENT_ROUTES
    + ROSTER_ROUTES
    + GUEST_ROUTES
    + INVENTORY_ROUTES
    + DEPLOYMENT_ROUTES
    + SSH_ROUTES
    + FAILOVER_ROUTES
    + AUDIT_ROUTES
    + POLICY_ROUTES
    + ROLLOVER_ROUTES
    + SLOT_ROUTES
    + BACKUP_ROUTES
    + NOTIFICATION_ROUTES
    + ACME_ROUTES
    + DISCOVERY_ROUTES
)
