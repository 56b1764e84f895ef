"""The approvals page: pending join requests and past decisions."""

from broker.wire.hosts.approval import WITHIN_POLICY_NOTE, ApprovalListView, ListApprovals
from workers.console.site.page_spec import Content, DashboardPageSpec
from workers.shared.httpserver.routes import BrokerRequester, HTTPRequest

HISTORY_SHOWN = 50


async def _build_approvals_page_context(_request: HTTPRequest, broker: BrokerRequester) -> Content:
    approvals = (await broker.ask(ListApprovals(), ApprovalListView)).approvals
    decided = [approval for approval in approvals if approval.state != "pending"]
    newest = sorted(decided, key=lambda approval: approval.requested_at, reverse=True)
    return {
        "waiting": [approval for approval in approvals if approval.state == "pending"],
        "decided": newest[:HISTORY_SHOWN],
        "nothing_odd": WITHIN_POLICY_NOTE,
    }


APPROVALS = DashboardPageSpec(
    path="/approvals",
    title="Approvals",
    template="approvals.html",
    compose=_build_approvals_page_context,
    scope="approve",
)
