"""Join requests that need an operator's approval."""

from broker.wire.api import APIRequest, endpoint
from broker.wire.base import Body, Reply, Request, with_schema_name
from broker.wire.ids import Count, Hex, Host, Text, UnixSeconds

WITHIN_POLICY_NOTE = "source and names are inside the policy"
"""The note on a request that raises no policy concerns."""

SERVICE_METHOD = "service"
"""The `method` of a member's request for the names of a service, which is then the `host`."""


@with_schema_name("Approval")
class JoinApprovalRequest(Body, frozen=True):
    """A pending or decided join request.

    `state` is pending, approved, denied, expired or issued. `note` gives policy concerns, such as a
    name that is in use or was revoked.
    """

    approval_id: Hex
    host: Host
    sans: tuple[Text, ...]
    source: Text
    method: Text
    key_fingerprint: Hex
    words: tuple[Text, ...]
    requested_at: UnixSeconds
    expires_at: UnixSeconds
    state: Text
    operator: Text = ""
    reason: Text = ""
    note: Text = ""


class ApprovalView(Reply, frozen=True, tag="approval-view"):
    """One approval request."""

    approval: JoinApprovalRequest


@with_schema_name("ApprovalsView")
class ApprovalListView(Reply, frozen=True, tag="approvals-view"):
    """A list of approval requests, pending ones first, then oldest first."""

    approvals: tuple[JoinApprovalRequest, ...]


class ListApprovals(Request, frozen=True, tag="list-approvals"):
    """List approval requests, optionally filtered by `state`."""

    state: Text = ""
    limit: Count = 200


@endpoint(
    "GET /v1/approvals/{id}",
    "Get an approval request.",
    scope="approve",
    path={"id": "approval_id"},
)
class GetApproval(APIRequest[ApprovalView], frozen=True, tag="get-approval"):
    """Get one approval request."""

    approval_id: Hex


@endpoint(
    "POST /v1/approvals/{id}/approve",
    "Approve a request.",
    scope="approve",
    schema="ReasonBody",
    path={"id": "approval_id"},
    fixed={"approve": True},
)
@endpoint(
    "POST /v1/approvals/{id}/deny",
    "Deny a request.",
    scope="approve",
    schema="ReasonBody",
    path={"id": "approval_id"},
    fixed={"approve": False},
)
class DecideApproval(APIRequest[ApprovalView], frozen=True, tag="decide-approval"):
    """Approve or deny a request on behalf of the authenticated `operator`.

    To approve a request whose method is `service`, `method` must say so. A script that was written
    for joining hosts thus cannot grant names to a service. In the same way, a name that would be
    shared needs `share`.
    """

    approval_id: Hex
    approve: bool
    operator: Text = ""
    reason: Text = ""
    method: Text = ""
    share: bool = False
