"""API routes for listing and testing notifications."""

from broker.wire.notifications import ListNotifications, NotificationsView, SendTestNotification
from workers.console.request_builder import make_broker_request_builder
from workers.shared.httpserver.routes import IntQueryParameter, Route

LIMIT_NOTIFICATIONS = IntQueryParameter(
    name="limit", summary="Maximum number of notifications.", default=50
)

NOTIFICATION_ROUTES = (
    Route(
        method="GET",
        path="/v1/notices",
        summary="List this node's notifications and their delivery status, newest first.",
        build_request=lambda request: ListNotifications(
            limit=request.get_int_query_parameter("limit")
        ),
        reply=NotificationsView,
        scope="read",
        query=(LIMIT_NOTIFICATIONS,),
    ),
    Route(
        method="POST",
        path="/v1/notices/test",
        summary="Send a test notification to every target under [notify].",
        build_request=make_broker_request_builder(SendTestNotification),
        reply=NotificationsView,
        scope="admin",
    ),
    Route(
        method="POST",
        path="/v1/notices/test/{target}",
        summary="Send a test notification to one target under [notify].",
        build_request=make_broker_request_builder(SendTestNotification),
        reply=NotificationsView,
        scope="admin",
    ),
)
