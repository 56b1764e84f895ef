"""Sans-IO helpers for the approval worker: prompt text, answer parsing and decisions.

Values from a joining host must pass through `sanitize_text` before they are printed, so that they
cannot inject terminal control sequences.
"""

from broker.common.display import wildcards
from broker.common.text import replace_unprintable, truncate
from broker.wire.hosts.approval import SERVICE_METHOD
from broker.wire.processes.work import ApprovalResult, RequestApproval

AUTO_DENY_REASON = "enrollment auto-denied (no interactive console to approve)"
VALUE_LENGTH_MAX = 400
_YES = frozenset({"y", "yes"})
_NO = frozenset({"n", "no"})


def sanitize_text(text: str, limit: int = 200) -> str:
    """Replace unprintable characters and truncate the text to `limit` characters."""
    sanitized = replace_unprintable(text, "\N{REPLACEMENT CHARACTER}")
    return truncate(sanitized, limit)


def describe_join_request(item: RequestApproval) -> str:
    """Describe the request of a joining host, an ACME client or a service for the operator."""
    if item.method == SERVICE_METHOD:
        title = "A host requests names for a service:"
        # One row for each name, because the operator must see all that an approval grants.
        rows = [("service", item.host), ("member", item.source), *(("name", n) for n in item.sans)]
    else:
        is_acme = item.method == "acme"
        title = (
            "Certificate request (ACME):" if is_acme else "A host is requesting to join the mesh:"
        )
        rows = [
            ("host", item.host),
            ("names", ", ".join(item.sans) or "none requested"),
            ("source", item.source or "unknown"),
            ("credential", item.method),
            ("key", item.key_fingerprint),
            ("words", "  ".join(item.words)),
        ]
    rows.append(("note", item.note or "none"))
    rows.extend(("warning", problem.text) for problem in wildcards.list_problems(item.sans))
    lines = [f"  {name:<11}{sanitize_text(value, VALUE_LENGTH_MAX)}" for name, value in rows]
    return "\n".join(["", title, *lines, ""])


def format_approval_prompt(host: str, timeout_s: int, *, has_words: bool = True) -> str:
    """Return the yes/no prompt for a request."""
    advice = "Check that the requester shows the same four words.\n" if has_words else ""
    return f"{advice}Approve {sanitize_text(host)}? yes or no ({timeout_s} s): "


def parse_yes_no(line: str) -> bool | None:
    """Return True for yes, False for no, and None for any other input."""
    word = line.strip().lower()
    if word in _YES:
        return True
    return False if word in _NO else None


def make_denial(reason: str, operator: str = "") -> ApprovalResult:
    return ApprovalResult(approve=False, operator=operator, reason=reason[:1024])


def make_approval(operator: str, method: str = "") -> ApprovalResult:
    """Return an approval. It applies to a service's request only if `method` says so."""
    method = SERVICE_METHOD if method == SERVICE_METHOD else ""
    return ApprovalResult(approve=True, operator=operator, reason="", method=method)


def make_leave_pending_result() -> ApprovalResult:
    return ApprovalResult(approve=None, operator="", reason="")


def make_denial_for_decider_exception(error: Exception) -> ApprovalResult:
    """Return the denial of a join request whose approval backend raised an exception."""
    return make_denial(f"the decider failed: {type(error).__name__}")


def describe_pending_count(pending: int) -> str:
    """Return the worker's state text for `certmesh ps`."""
    return f"{pending} waiting for approval" if pending else "no pending requests"
