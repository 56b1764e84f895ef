"""The API route that lists notifications."""

from broker.wire.monitoring.notifications import ListNotifications, NotificationsView
from workers.shared.httpserver.routes import IntQueryParameter, Route

LIMIT_NOTIFICATIONS = IntQueryParameter(
    name="limit", summary="Maximum number of notifications.", default=50
)

NOTIFICATION_ROUTES = (
    Route(
        method="GET",
        path="/v1/notices",
        summary="List this host's notifications and their delivery status, newest first.",
        build_request=lambda request: ListNotifications(
            limit=request.get_int_query_parameter("limit")
        ),
        reply=NotificationsView,
        scope="read",
        query=(LIMIT_NOTIFICATIONS,),
    ),
)
