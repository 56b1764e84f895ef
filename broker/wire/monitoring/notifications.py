"""Messages about notifications, which are sent to webhooks, chat services or by email."""

from typing import Literal

from broker.wire.api import APIRequest, endpoint
from broker.wire.base import Body, Reply, Request, with_schema_name
from broker.wire.ids import Count, Hex, NotificationEvent, Text, UnixSeconds

NoticeEvent = Literal[NotificationEvent, "notify.test"]
"""`notify.test` is sent whatever `[notify] on` selects."""

SHARED_ALERTS_MAX = 64
"""Maximum number of active alerts shared with peers. More than this are reported in summaries."""


@with_schema_name("KnownTrouble")
class NotifiedAlert(Body, frozen=True):
    """An active alert for which a notification has been sent.

    `about` is the ID of the alert's subject. The alert is sent again if `step` (such as the number
    of expiry thresholds passed) or `mark` (such as the expiry time) changes. `event` is a
    notification event name; it is typed as text so that a name from a newer version still decodes.
    """

    event: Text
    about: Text
    host: Text
    step: Count = 0
    mark: Text = ""


Severity = Literal["info", "warning", "error"]


@with_schema_name("Notice")
class Notification(Body, frozen=True):
    """One notification. It never contains a secret.

    `key` deduplicates notifications: each is sent once until its condition clears. `subject` is the
    affected host, and `mesh` and `node` identify the sender. `summary` and `detail` say what
    happened, `impact` what it means, and `hint` what to do.
    """

    notice_id: Hex
    event: NoticeEvent
    severity: Severity
    at: UnixSeconds
    mesh: Text
    node: Text
    subject: Text
    summary: Text
    detail: Text = ""
    hint: Text = ""
    key: Text = ""
    impact: Text = ""


@with_schema_name("NoticeLine")
class NotificationOutboxEntry(Body, frozen=True):
    """A notification in the outbox. `state` is `waiting`, `sent` or `dropped`.

    `errors` has the last error for each target in `waiting`, or an empty string if it was not tried
    yet.
    """

    notice: Notification
    state: Text
    attempts: Count
    waiting: tuple[Text, ...]
    last_error: Text = ""
    errors: tuple[Text, ...] = ()


class ListNotifications(Request, frozen=True, tag="list-notices"):
    """List this node's latest notifications."""

    limit: Count = 50


@with_schema_name("NoticesView")
class NotificationsView(Reply, frozen=True, tag="notices-view"):
    """The notifications, newest first, and the configured targets."""

    notices: tuple[NotificationOutboxEntry, ...]
    targets: tuple[Text, ...]


@endpoint(
    "POST /v1/notices/test",
    "Send a test notification to every target under [notify].",
    scope="admin",
    fixed={"target": ""},
)
@endpoint(
    "POST /v1/notices/test/{target}",
    "Send a test notification to one target under [notify].",
    scope="admin",
)
class SendTestNotification(APIRequest[NotificationsView], frozen=True, tag="send-test-notice"):
    """Send a test notification. The reply is a `NotificationsView` that includes it.

    It goes to `target`, or to all targets if that is empty.
    """

    operator: Text = ""
    target: Text = ""
