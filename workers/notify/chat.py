"""Sans-IO request bodies for chat services and the generic webhook.

Notifications contain host names and hook output, so each body is built such that this text cannot
mention anybody or be read as markup.
"""

import html
import re
from collections.abc import Callable, Mapping

import msgspec

from broker.common.display.formatting import format_rfc3339
from broker.wire.monitoring.notifications import Notification
from workers.notify.message_formats import format_notification_title, format_push_notification_body

SCHEMA = "certmesh.notice/1"
DISCORD_LENGTH_MAX = 2_000
DISCORD_SUPPRESS_EMBEDS = 1 << 2
_GOTIFY_PRIORITY = {"info": 2, "warning": 5, "error": 8}
_TEAMS_COLOR = {"info": "default", "warning": "warning", "error": "attention"}


def build_slack_body(notice: Notification) -> dict[str, object]:
    """Slack reads `<!channel>` and `<@user>` as mentions, and truncates at 40,000 characters."""
    text = html.escape(_format_title_and_body(notice), quote=False)
    return {"text": text, "mrkdwn": False, "unfurl_links": False, "unfurl_media": False}


def build_discord_body(notice: Notification) -> dict[str, object]:
    text = re.sub(r"[\\*_~`|\[<#>]", r"\\\g<0>", _format_title_and_body(notice))
    # Count UTF-16 code units, the strictest reading of Discord's limit.
    units = text.encode("utf-16-le")[: 2 * DISCORD_LENGTH_MAX]
    return {
        "content": units.decode("utf-16-le", errors="ignore"),
        "allowed_mentions": {"parse": []},
        "flags": DISCORD_SUPPRESS_EMBEDS,
    }


def build_teams_body(notice: Notification) -> dict[str, object]:
    """A workflow takes an Adaptive Card of up to 28 KB. A `TextRun` is not read as Markdown."""
    title = {
        "text": format_notification_title(notice),
        "weight": "bolder",
        "color": _TEAMS_COLOR[notice.severity],
    }
    lines = [{"text": line} for line in format_push_notification_body(notice).split("\n")]
    card = {
        "$schema": "http://adaptivecards.io/schemas/adaptive-card.json",
        "type": "AdaptiveCard",
        "version": "1.2",
        "body": [
            {"type": "RichTextBlock", "inlines": [{"type": "TextRun", **run}]}
            for run in (title, *lines)
        ],
    }
    content_type = "application/vnd.microsoft.card.adaptive"
    return {
        "type": "message",
        "attachments": [{"contentType": content_type, "contentUrl": None, "content": card}],
    }


def build_gotify_body(notice: Notification) -> dict[str, object]:
    return {
        "title": format_notification_title(notice),
        "message": format_push_notification_body(notice),
        "priority": _GOTIFY_PRIORITY[notice.severity],
        "extras": {"client::display": {"contentType": "text/plain"}},
    }


def build_webhook_body(notice: Notification) -> dict[str, object]:
    """Return the notification's fields, and the text fields that chat services look for."""
    discord = build_discord_body(notice)
    return {
        "schema": SCHEMA,
        **msgspec.structs.asdict(notice),
        "at": format_rfc3339(notice.at),
        "title": format_notification_title(notice),
        "message": format_push_notification_body(notice),
        "text": build_slack_body(notice)["text"],
        "content": discord["content"],
        "allowed_mentions": discord["allowed_mentions"],
    }


def _format_title_and_body(notice: Notification) -> str:
    text = f"{format_notification_title(notice)}\n{format_push_notification_body(notice)}"
    # Servers that imitate Slack, such as Mattermost, act on a plain @channel. A zero-width space
    # prevents that. user@host is left alone, so that commands can be copied.
    return re.sub(r"(?<![A-Za-z0-9])@", "@\u200b", text)


BODY_BUILDERS: Mapping[str, Callable[[Notification], dict[str, object]]] = {
    "webhook": build_webhook_body,
    "slack": build_slack_body,
    "discord": build_discord_body,
    "teams": build_teams_body,
    "gotify": build_gotify_body,
}
