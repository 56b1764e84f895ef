"""Require a named operator for administrative decisions.

If the policy has `operator_required` (profiles my-team and my-organization), every change to
membership, trust or permissions must carry an operator's name.
"""

from broker.common.errors import ForbiddenError
from broker.wire.authority.policy import Policy
from broker.wire.base import Request
from broker.wire.people import operator_names


def require_operator_name(policy: Policy | None, request: Request) -> None:
    """Reject a request without an operator name if the policy requires one.

    Dry runs are exempt. `policy` is None if this node is not in a mesh yet.

    Raises:
        ForbiddenError: The request has no operator name.
    """
    if policy is None or not policy.operator_required:
        return
    if getattr(request, "dry_run", False) or operator_names.is_identified_person(
        getattr(request, "operator", "")
    ):
        return
    raise make_name_required_error()


def can_operator_approve_requests(policy: Policy, operator: str) -> bool:
    """Return whether `operator` may approve a request. A denial needs no operator name."""
    return not policy.operator_required or operator_names.is_identified_person(operator)


def make_name_required_error() -> ForbiddenError:
    return ForbiddenError(
        "this mesh requires an operator name for the audit log, and the current account is shared",
        hint="pass --operator NAME, or set CERTMESH_OPERATOR",
    )
