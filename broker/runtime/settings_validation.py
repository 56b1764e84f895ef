"""The base class of settings sections, and validation of `broker.database` and `[notify]`."""

import ipaddress
from typing import Protocol
from urllib.parse import SplitResult, parse_qs, urlsplit

import msgspec

from broker.runtime.duration import Duration


def validate_database_url(text: str) -> None:
    """Raise `ValueError` unless the value is empty or a PostgreSQL URL without a password."""
    address = urlsplit(text)
    if text and address.scheme not in {"postgresql", "postgres"}:
        raise ValueError("broker.database must start with postgresql://")
    if address.password or "password" in parse_qs(address.query, keep_blank_values=True):
        raise ValueError(
            "broker.database must not contain a password: put the line "
            "HOST:PORT:DATABASE:USER:PASSWORD in a file with mode 0600, and append "
            "?passfile=FILE to the URL"
        )


TIMEOUT_MS_MIN = 100
TIMEOUT_MS_MAX = 40_000
"""Shorter than a notification's lease, so that the lease outlasts the wait for a target."""
_LAN_NETWORKS = tuple(
    map(
        ipaddress.ip_network,
        ("10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16", "100.64.0.0/10", "fc00::/7"),
    )
)
MAIL_SCHEMES = ("smtp", "smtps", "smtp+plain")


class NotifySection(Protocol):
    """The fields of `[notify]` that are validated here."""

    @property
    def webhook(self) -> str: ...

    @property
    def webhook_secret_file(self) -> str: ...

    @property
    def ntfy(self) -> str: ...

    @property
    def ntfy_token_file(self) -> str: ...

    @property
    def smtp(self) -> str: ...

    @property
    def smtp_from(self) -> str: ...

    @property
    def smtp_to(self) -> tuple[str, ...]: ...

    @property
    def smtp_user(self) -> str: ...

    @property
    def smtp_password_file(self) -> str: ...

    @property
    def timeout(self) -> Duration: ...

    @property
    def allow_http(self) -> bool: ...


def validate_notify_settings(notify: NotifySection) -> None:
    """Validate the `[notify]` section.

    Raises:
        ValueError: A URL is invalid or would send plaintext off this machine, or a required key is
            missing.
    """
    _check_http_url("webhook", notify.webhook, allow_http=notify.allow_http)
    _check_http_url("ntfy", notify.ntfy, allow_http=notify.allow_http)
    if notify.webhook_secret_file and not notify.webhook:
        raise ValueError("webhook_secret_file requires webhook")
    if notify.ntfy_token_file and not notify.ntfy:
        raise ValueError("ntfy_token_file requires ntfy")
    if not TIMEOUT_MS_MIN <= notify.timeout.ms <= TIMEOUT_MS_MAX:
        raise ValueError(
            f"timeout must be between {TIMEOUT_MS_MIN} ms and {TIMEOUT_MS_MAX // 1000} s"
        )
    _validate_smtp_settings(notify)


def is_loopback(host: str) -> bool:
    """Return whether a URL's host is a loopback address or `localhost`."""
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"


def is_public_address(host: str) -> bool:
    """Return whether `host` is an IP address outside this machine, a LAN and a mesh VPN."""
    try:
        address = ipaddress.ip_address(host)
    except ValueError:
        return False
    address = getattr(address, "ipv4_mapped", None) or address
    return not (address.is_loopback or any(address in network for network in _LAN_NETWORKS))


def _check_http_url(name: str, url: str, *, allow_http: bool) -> None:
    if not url:
        return
    parts = _parse_url(name, url)
    if parts.scheme not in {"https", "http"}:
        raise ValueError(f"{name} must start with https://")
    if parts.scheme != "http" or is_loopback(parts.hostname or ""):
        return
    if is_public_address(parts.hostname or ""):
        raise ValueError(
            f"{name} must use https:// unless the server is on this machine or the LAN"
        )
    if not allow_http:
        raise ValueError(
            f"{name} must use https:// unless the server is on this machine; for plain HTTP on "
            "the LAN, use notify add --allow-http or set notify.allow_http"
        )


def _validate_smtp_settings(notify: NotifySection) -> None:
    smtp_options = (notify.smtp_from, notify.smtp_to, notify.smtp_user, notify.smtp_password_file)
    if not notify.smtp:
        if any(smtp_options):
            raise ValueError("smtp_from, smtp_to, smtp_user and smtp_password_file require smtp")
        return
    parts = _parse_url("smtp", notify.smtp)
    if parts.scheme not in MAIL_SCHEMES or parts.path not in {"", "/"} or parts.query:
        raise ValueError(
            "smtp must be smtp://HOST:PORT, smtps://HOST:PORT or smtp+plain://HOST:PORT"
        )
    if not notify.smtp_from or not notify.smtp_to:
        raise ValueError("smtp requires smtp_from and smtp_to")
    for address in (notify.smtp_from, *notify.smtp_to):
        _check_email_address(address)
    _validate_smtp_login_settings(notify, parts)


def _validate_smtp_login_settings(notify: NotifySection, parts: SplitResult) -> None:
    if bool(notify.smtp_user) != bool(notify.smtp_password_file):
        raise ValueError("smtp_user and smtp_password_file must be set together")
    if parts.scheme != "smtp+plain":
        return
    if notify.smtp_user:
        raise ValueError(
            "smtp_user requires smtp:// or smtps://, so that the password is encrypted"
        )
    if not is_loopback(parts.hostname or ""):
        raise ValueError("smtp+plain:// is only allowed for a relay on this machine; use smtp://")


def _parse_url(name: str, url: str) -> SplitResult:
    try:
        parts = urlsplit(url)
        port = parts.port
    except ValueError as error:
        raise ValueError(f"{name}: {error}") from None
    if not parts.hostname or port == 0 or not url.isascii() or not url.isprintable() or " " in url:
        raise ValueError(f"{name} is not a valid URL, such as https://HOST/PATH")
    if parts.username is not None or parts.password is not None:
        raise ValueError(f"{name} must not contain a user name or password; put secrets in files")
    return parts


def _check_email_address(address: str) -> None:
    local, at, domain = address.rpartition("@")
    has_invalid_chars = any(not c.isprintable() or c in ' ,;:<>()[]\\"' for c in address)
    if not (local and at and domain) or has_invalid_chars or not address.isascii():
        raise ValueError(f"{address!r} is not a valid email address, such as ops@example.org")


class SettingsSection(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Base class of all settings sections. Unknown keys are errors."""
