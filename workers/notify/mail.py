"""Email target: sends one message per notification over SMTP.

`smtp://` upgrades with STARTTLS if the server offers it, and never logs in without it. `smtps://`
uses implicit TLS. `smtp+plain://` is meant for a relay on this machine. A message keeps the same
Message-ID across retries.
"""

import base64
import contextlib
import smtplib
import ssl
from collections.abc import Iterator
from email.message import EmailMessage
from email.utils import formatdate
from urllib.parse import urlsplit

import msgspec

from broker.common.runtime.paths import Paths
from broker.common.settings.notify_targets import NotifyTarget
from broker.wire.monitoring.notifications import Notification
from workers.notify import credentials, message_formats
from workers.shared.peers.abortable_sockets import OpenSockets

PORTS = {"smtp": 25, "smtps": 465, "smtp+plain": 25}
AUTH_CONTINUE = 334
AUTH_ACCEPTED = 235
REPLY_LENGTH_MAX = 160
TIMED_OUT = "timed out"


def build_notification_email(notice: Notification, target: NotifyTarget) -> EmailMessage:
    """Build the email for a notification. Header values cannot contain line breaks."""
    mail = EmailMessage()
    mail["From"] = target.sender
    mail["To"] = ", ".join(target.recipients)
    mail["Subject"] = message_formats.format_notification_title(notice)
    mail["Date"] = formatdate(notice.at)
    mail["Message-ID"] = f"<{notice.notice_id}@{_get_sender_domain(target)}>"
    mail["Auto-Submitted"] = "auto-generated"
    mail["X-Certmesh-Event"] = notice.event
    text = "\n".join(message_formats.format_email_body_lines(notice)) + "\n"
    # By default the library sends 8-bit text without checking that the server supports it.
    mail.set_content(text, cte="7bit" if text.isascii() else "quoted-printable")
    return mail


class MailSender(msgspec.Struct, frozen=True):
    """Sends notifications by email."""

    target: NotifyTarget
    paths: Paths
    timeout_s: float

    def deliver(self, notice: Notification, sockets: OpenSockets) -> str:
        """Send the email.

        Returns:
            A message that lists any rejected recipients, or "" if there are none.

        Raises:
            NotificationSendError: The server is unreachable or accepted no recipient.
            SettingsError: The password file is unusable.
        """
        password = credentials.read_secret(self.target, self.paths) if self.target.user else b""
        try:
            with self._connect_to_smtp_server(sockets) as smtp:
                if self.target.user:
                    _log_in(smtp, self.target.user.encode(), password)
                refused = smtp.send_message(build_notification_email(notice, self.target))
        except smtplib.SMTPException as error:
            raise _convert_smtp_error(error) from None
        except TimeoutError:
            raise message_formats.NotificationSendError(TIMED_OUT) from None
        except ssl.SSLCertVerificationError as error:
            detail = credentials.describe_certificate_error(self.target, error)
            raise message_formats.NotificationSendError(detail) from None
        except OSError as error:
            raise message_formats.NotificationSendError(
                f"unreachable: {error.strerror or error}"
            ) from None
        return f"rejected recipients: {', '.join(refused)}" if refused else ""

    @contextlib.contextmanager
    def _connect_to_smtp_server(self, sockets: OpenSockets) -> Iterator[smtplib.SMTP]:
        parts = urlsplit(self.target.url)
        timeout_s = self.timeout_s
        name = _get_sender_domain(self.target)
        context = credentials.build_tls_context(self.target, self.paths)
        smtp = (
            smtplib.SMTP_SSL(local_hostname=name, timeout=timeout_s, context=context)
            if parts.scheme == "smtps"
            else smtplib.SMTP(local_hostname=name, timeout=timeout_s)
        )
        host = parts.hostname or ""
        # TLS verifies this host name. smtplib sets it only in the constructor, which would also
        # connect.
        smtp._host = host  # type: ignore[attr-defined]  # noqa: SLF001 (see above)
        try:
            sockets.register(smtp)
            smtp.connect(host, parts.port or PORTS[parts.scheme])
            sockets.register(smtp)  # check for an abort while smtplib waited for the greeting
            smtp.ehlo()
            if parts.scheme == "smtp":
                self._starttls(smtp, context)
            yield smtp
            with contextlib.suppress(smtplib.SMTPException, OSError):
                smtp.quit()
        finally:
            sockets.unregister(smtp)
            smtp.close()

    def _starttls(self, smtp: smtplib.SMTP, context: ssl.SSLContext) -> None:
        if smtp.has_extn("starttls"):
            smtp.starttls(context=context)
            smtp.ehlo()
        elif self.target.user:
            raise message_formats.NotificationSendError(
                "server does not offer STARTTLS; refusing to send the password in cleartext"
            )


def _get_sender_domain(target: NotifyTarget) -> str:
    return target.sender.rpartition("@")[2]


def _log_in(smtp: smtplib.SMTP, user: bytes, password: bytes) -> None:
    """Authenticate. smtplib handles only ASCII, although RFC 4616 specifies UTF-8."""
    if (user + password).isascii():
        smtp.login(user.decode(), password.decode())
        return
    offered = smtp.esmtp_features.get("auth", "").upper().split()
    if "PLAIN" in offered:
        mechanism = "PLAIN"
        answers = [b"\0" + user + b"\0" + password]
    elif "LOGIN" in offered:
        mechanism = "LOGIN"
        answers = [user, password]
    else:
        raise message_formats.NotificationSendError(
            "server offers neither AUTH PLAIN nor AUTH LOGIN"
        )
    code, reply = smtp.docmd("AUTH", mechanism)
    while code == AUTH_CONTINUE and answers:
        code, reply = smtp.docmd(base64.b64encode(answers.pop(0)).decode())
    if code != AUTH_ACCEPTED:
        raise smtplib.SMTPAuthenticationError(code, reply)


def _convert_smtp_error(error: smtplib.SMTPException) -> message_formats.NotificationSendError:
    if isinstance(error, smtplib.SMTPRecipientsRefused):
        return _convert_reply(
            "server rejected all recipients with", *min(error.recipients.values())
        )
    if isinstance(error, smtplib.SMTPResponseException):
        return _convert_reply("server replied", error.smtp_code, error.smtp_error)
    if "timed out" in str(error):  # smtplib wraps socket errors
        return message_formats.NotificationSendError(TIMED_OUT)
    detail = f"SMTP error ({type(error).__name__}): {error}"
    return message_formats.NotificationSendError(
        message_formats.to_single_line(detail, REPLY_LENGTH_MAX)
    )


def _convert_reply(
    prefix: str, code: int, reply: bytes | str
) -> message_formats.NotificationSendError:
    text = reply.decode(errors="replace") if isinstance(reply, bytes) else reply
    detail = message_formats.to_single_line(f"{prefix} {code}: {text}", REPLY_LENGTH_MAX)
    return message_formats.NotificationSendError(detail)
