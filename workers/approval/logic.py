"""Sans-IO helpers for the approval worker: prompt text, answer parsing and decisions.

Values from a joining host must pass through `sanitize_text` before they are printed, so that they
cannot inject terminal control sequences.
"""

from broker.text import replace_unprintable, truncate
from broker.wire.work import ApprovalResult, RequestApproval

AUTO_DENY_REASON = "enrollment auto-denied (no interactive console to approve)"
VALUE_LENGTH_MAX = 400
_YES = frozenset({"y", "yes"})
_NO = frozenset({"n", "no"})


def sanitize_text(text: str, limit: int = 200) -> str:
    """Replace unprintable characters and truncate the text to `limit` characters."""
    sanitized = replace_unprintable(text, "\N{REPLACEMENT CHARACTER}")
    return truncate(sanitized, limit)


def describe_join_request(item: RequestApproval) -> str:
    """Describe a join request for the operator."""
    rows = (
        ("host", item.host),
        ("names", ", ".join(item.sans) or "none requested"),
        ("source", item.source or "unknown"),
        ("credential", item.method),
        ("key", item.key_fingerprint),
        ("words", "  ".join(item.words)),
        ("note", item.note or "none"),
    )
    lines = [f"  {name:<11}{sanitize_text(value, VALUE_LENGTH_MAX)}" for name, value in rows]
    is_acme = item.method == "acme"
    title = "Certificate request (ACME):" if is_acme else "A host is requesting to join the mesh:"
    return "\n".join(["", title, *lines, ""])


def format_approval_prompt(host: str, timeout_s: int) -> str:
    """Return the yes/no prompt for a join request."""
    return (
        f"Check that the requester shows the same four words.\nApprove {sanitize_text(host)}? "
        "yes "
        f"or no ({timeout_s} s): "
    )


def parse_yes_no(line: str) -> bool | None:
    """Return True for yes, False for no, and None for any other input."""
    word = line.strip().lower()
    if word in _YES:
        return True
    return False if word in _NO else None


def make_denial(reason: str, operator: str = "") -> ApprovalResult:
    return ApprovalResult(approve=False, operator=operator, reason=reason[:1024])


def make_approval(operator: str) -> ApprovalResult:
    return ApprovalResult(approve=True, operator=operator, reason="")


def make_leave_pending_result() -> ApprovalResult:
    """Return a result that leaves the request pending."""
    return ApprovalResult(approve=None, operator="", reason="")


def make_denial_for_decider_exception(error: Exception) -> ApprovalResult:
    """Return the denial of a join request whose approval backend raised an exception."""
    return make_denial(f"the decider failed: {type(error).__name__}")


def describe_pending_approval_count(pending: int) -> str:
    """Return the worker's state text for `certmesh ps`."""
    return f"{pending} waiting for approval" if pending else "no pending requests"
