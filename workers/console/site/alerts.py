"""The alerts page: this node's notification targets, and what it has sent to them."""

from broker.wire.monitoring.notifications import ListNotifications, NotificationsView
from workers.console.site.page_spec import Content, DashboardPageSpec
from workers.shared.httpserver.routes import BrokerRequester, HTTPRequest


async def _build_page_context(_request: HTTPRequest, broker: BrokerRequester) -> Content:
    view = await broker.ask(ListNotifications(), NotificationsView)
    waiting = [entry for entry in view.notices if entry.state == "waiting"]
    errors = {
        target: error
        for entry in reversed(waiting)
        for target, error in zip(entry.waiting, entry.errors, strict=False)
        if error
    }
    return {"targets": view.targets, "alerts": view.notices, "errors": errors}


ALERTS = DashboardPageSpec(
    path="/alerts", title="Alerts", template="alerts.html", compose=_build_page_context
)
