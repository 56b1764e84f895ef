"""Validation of the `[notify]` section."""

from typing import Any

import pytest

from broker.common.errors import SettingsError
from broker.common.settings.loading import parse_settings
from broker.common.settings.sections import NOTIFICATION_EVENTS, Settings

MAIL = {"smtp_from": "certmesh@example.org", "smtp_to": ["ops@example.org"]}


def parse_notify_settings(**notify: Any) -> Settings:
    """Parse settings that contain only this `[notify]` section."""
    return parse_settings({"notify": notify}, "certmesh.toml")


def test_no_notification_targets_by_default() -> None:
    assert Settings().notify.configured_target_names == ()
    assert Settings().notify.on == NOTIFICATION_EVENTS


def test_webhook_ntfy_and_smtp_targets_can_be_combined() -> None:
    settings = parse_notify_settings(
        webhook="https://hooks.example.org/x?y=1",
        ntfy="http://[::1]:8080/ops",
        smtp="smtp+plain://127.0.0.1:25",
        **MAIL,
    )
    assert settings.notify.configured_target_names == ("webhook", "ntfy", "smtp")


@pytest.mark.parametrize(
    ("section", "reason"),
    [
        ({"webhook": "http://10.0.0.1/x"}, "use https"),
        ({"webhook": "http://localhost.evil.example/x"}, "use https"),
        ({"ntfy": "http://ntfy.example.org/ops"}, "use https"),
        ({"webhook": "ftp://hooks.example.org/"}, "must start with https"),
        ({"webhook": "hooks.example.org"}, "not a valid URL"),
        ({"webhook": "https://hooks.example.org/a b"}, "not a valid URL"),
        ({"webhook": "https://h.example.org/\r\nX-Evil: 1"}, "not a valid URL"),
        ({"webhook": "https://h.example.org:99999/"}, "webhook"),
        (
            {"webhook": "https://user:secret@hooks.example.org/"},
            "must not contain a user name or password",
        ),
        ({"webhook_secret_file": "x"}, "requires webhook"),
        ({"ntfy_token_file": "x"}, "requires ntfy"),
        ({"smtp_to": ["ops@example.org"]}, "requires smtp"),
        ({"smtp": "smtp://mail"}, "requires smtp_from and smtp_to"),
        ({"smtp": "mail:25", **MAIL}, "smtp"),
        ({"smtp": "smtp://mail/x", **MAIL}, "smtp://HOST:PORT"),
        ({"smtp": "smtp+plain://10.0.0.1:25", **MAIL}, "on this machine"),
        ({"smtp": "smtp://mail", **MAIL, "smtp_user": "x"}, "must be set together"),
        (
            {
                "smtp": "smtp+plain://127.0.0.1",
                **MAIL,
                "smtp_user": "x",
                "smtp_password_file": "y",
            },
            "smtp_user requires smtp://",
        ),
        (
            {"smtp": "smtp://mail", **MAIL, "smtp_to": ["a@b.org\nBcc: c@d.org"]},
            "not a valid email address",
        ),
        ({"smtp": "smtp://mail", **MAIL, "smtp_from": "nobody"}, "not a valid email address"),
        ({"timeout": "50ms"}, "timeout"),
        ({"timeout": "90s"}, "timeout"),
        ({"on": ["everything"]}, "Invalid enum value"),
    ],
)
def test_invalid_notify_section_is_rejected_with_reason(
    section: dict[str, Any], reason: str
) -> None:
    with pytest.raises(SettingsError, match="notify") as caught:
        parse_notify_settings(**section)
    assert reason in caught.value.detail
