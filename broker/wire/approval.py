"""Join requests that need an operator's approval."""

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


class GetApproval(Request, frozen=True, tag="get-approval"):
    """Get one approval request."""

    approval_id: Hex


class DecideApproval(Request, frozen=True, tag="decide-approval"):
    """Approve or deny a request on behalf of the authenticated `operator`.

    To approve a request whose method is `service`, `method` must say so.
    """

    approval_id: Hex
    approve: bool
    operator: Text
    reason: Text = ""
    method: Text = ""
