"""Tests for email notifications against a real SMTP server on loopback, with real TLS."""

from email import message_from_string
from email.policy import SMTP

import msgspec
import pytest

from broker.common.errors import SettingsError
from broker.common.runtime.paths import Paths
from tests.support.workers.notify_helpers import (
    NOTICE,
    deliver,
    make_notify_settings,
    write_secret_file,
)
from tests.support.workers.small_ca import SmallCA, certificate_der_to_pem
from tests.workers.notify.recording_smtp_server import RecordingSMTPServer, make_server_tls_context
from workers.notify.credentials import NOT_TRUSTED
from workers.notify.message_formats import NotificationSendError

ADDRESSES = {"smtp_from": "certmesh@example.org", "smtp_to": ["ops@example.org", "ann@example.org"]}
LOGIN = {"smtp_user": "certmesh", "smtp_password_file": "mail.password"}


@pytest.fixture(scope="module")
def ca() -> SmallCA:
    """The CA that signs the mail server's certificate."""
    return SmallCA()


@pytest.fixture
def ca_file_settings(paths: Paths, ca: SmallCA) -> dict[str, str]:
    """Notify settings that trust the test CA."""
    (paths.home / "ca.pem").write_bytes(certificate_der_to_pem(ca.root))
    return {"ca_file": "ca.pem"}


def test_plain_smtp_mail_has_subject_message_id_and_suggested_command(paths: Paths) -> None:
    with RecordingSMTPServer() as sink:
        notify = make_notify_settings(smtp=f"smtp+plain://{sink.address}", **ADDRESSES)
        assert deliver(notify, paths) == ""
        (mail,) = sink.mails
    assert mail.recipients == ["ops@example.org", "ann@example.org"]
    assert "Subject: [certmesh home] nas rolled its renewal back" in mail.text
    assert f"Message-ID: <{NOTICE.notice_id}@example.org>" in mail.text
    assert "Auto-Submitted: auto-generated" in mail.text
    assert "certmesh hook log" in mail.text


def test_starttls_is_used_for_login_when_offered(
    paths: Paths, ca: SmallCA, ca_file_settings: dict[str, str]
) -> None:
    write_secret_file(paths, "mail.password", b"hunter2")
    with RecordingSMTPServer(starttls=make_server_tls_context(ca)) as sink:
        notify = make_notify_settings(
            smtp=f"smtp://{sink.address}", **ADDRESSES, **LOGIN, **ca_file_settings
        )
        deliver(notify, paths)
        (mail,) = sink.mails
    assert (mail.secure, mail.login) == (True, "|certmesh|hunter2")


def test_smtps_uses_implicit_tls(
    paths: Paths, ca: SmallCA, ca_file_settings: dict[str, str]
) -> None:
    with RecordingSMTPServer(implicit=make_server_tls_context(ca)) as sink:
        notify = make_notify_settings(
            smtp=f"smtps://{sink.address}", **ADDRESSES, **ca_file_settings
        )
        deliver(notify, paths)
        assert sink.mails[0].secure


def test_password_is_not_sent_if_the_server_offers_no_starttls(paths: Paths) -> None:
    """An attacker in the middle can strip the STARTTLS offer."""
    write_secret_file(paths, "mail.password", b"hunter2")
    with RecordingSMTPServer() as sink:
        notify = make_notify_settings(smtp=f"smtp://{sink.address}", **ADDRESSES, **LOGIN)
        with pytest.raises(NotificationSendError, match="does not offer STARTTLS"):
            deliver(notify, paths)
        assert (sink.mails, sink.logins) == ([], [])


@pytest.mark.parametrize("kind", ["smtp", "smtps"])
def test_no_mail_is_sent_to_a_server_with_an_untrusted_certificate(
    paths: Paths, ca: SmallCA, ca_file_settings: dict[str, str], kind: str
) -> None:
    other = make_server_tls_context(SmallCA())
    how = {"starttls": other} if kind == "smtp" else {"implicit": other}
    del ca
    with RecordingSMTPServer(**how) as sink:
        notify = make_notify_settings(
            smtp=f"{kind}://{sink.address}", **ADDRESSES, **ca_file_settings
        )
        with pytest.raises(NotificationSendError, match=NOT_TRUSTED):
            deliver(notify, paths)
        assert sink.mails == []


def test_no_mail_is_sent_if_the_certificate_does_not_match_the_host_name(
    paths: Paths, ca: SmallCA, ca_file_settings: dict[str, str]
) -> None:
    with RecordingSMTPServer(implicit=make_server_tls_context(ca)) as sink:
        address = sink.address.replace("127.0.0.1", "localhost")
        notify = make_notify_settings(smtp=f"smtps://{address}", **ADDRESSES, **ca_file_settings)
        with pytest.raises(NotificationSendError):
            deliver(notify, paths)
        assert sink.mails == []


def test_smtp_rejection_is_reported_without_control_characters(paths: Paths) -> None:
    with RecordingSMTPServer(mail=b"554 \x1b[2Jno spam") as sink:
        notify = make_notify_settings(smtp=f"smtp+plain://{sink.address}", **ADDRESSES)
        with pytest.raises(NotificationSendError) as found:
            deliver(notify, paths)
    assert found.value.detail == "server replied 554:  [2Jno spam"


def test_mail_is_delivered_if_only_some_recipients_are_rejected(paths: Paths) -> None:
    with RecordingSMTPServer(refused=("ann@",)) as sink:
        notify = make_notify_settings(smtp=f"smtp+plain://{sink.address}", **ADDRESSES)
        assert deliver(notify, paths) == "rejected recipients: ann@example.org"
        assert sink.mails[0].recipients == ["ops@example.org"]


def test_delivery_fails_if_all_recipients_are_rejected(paths: Paths) -> None:
    with RecordingSMTPServer(refused=("example",)) as sink:
        notify = make_notify_settings(smtp=f"smtp+plain://{sink.address}", **ADDRESSES)
        with pytest.raises(NotificationSendError, match="all recipients"):
            deliver(notify, paths)


def test_non_ascii_text_is_encoded_for_7bit_servers(paths: Paths) -> None:
    """By default smtplib sends 8-bit text without checking that the server supports it."""
    notice = msgspec.structs.replace(NOTICE, summary="für\u2026", detail="Grüße von nas")
    with RecordingSMTPServer() as sink:
        notify = make_notify_settings(smtp=f"smtp+plain://{sink.address}", **ADDRESSES)
        deliver(notify, paths, notice)
        (mail,) = sink.mails
    assert mail.text.isascii()
    read = message_from_string(mail.text, policy=SMTP)
    assert "Grüße von nas" in read.get_content()


def test_newlines_in_a_notification_cannot_inject_headers_or_smtp_commands(paths: Paths) -> None:
    hostile = msgspec.structs.replace(
        NOTICE,
        summary="nas\r\nBcc: all@example.org\r\n\r\nhello",
        subject="nas\r\n.\r\nMAIL FROM:x",
    )
    with RecordingSMTPServer() as sink:
        notify = make_notify_settings(smtp=f"smtp+plain://{sink.address}", **ADDRESSES)
        deliver(notify, paths, hostile)
        (mail,) = sink.mails
    head = mail.text.partition("\r\n\r\n")[0]
    assert not [line for line in head.splitlines() if line.startswith("Bcc")]
    assert sum(word.upper().startswith("MAIL FROM") for word in sink.commands) == 1


@pytest.mark.long
def test_delivery_times_out_if_the_server_sends_no_greeting(paths: Paths) -> None:
    with RecordingSMTPServer(hangs=True) as sink:
        notify = make_notify_settings(
            smtp=f"smtp+plain://{sink.address}", timeout="300ms", **ADDRESSES
        )
        with pytest.raises(NotificationSendError, match="timed out"):
            deliver(notify, paths)


def test_world_readable_password_file_is_rejected(paths: Paths) -> None:
    write_secret_file(paths, "mail.password", b"hunter2", 0o644)
    notify = make_notify_settings(smtp="smtp://127.0.0.1:9", **ADDRESSES, **LOGIN)
    with pytest.raises(SettingsError, match="smtp_password_file"):
        deliver(notify, paths)
