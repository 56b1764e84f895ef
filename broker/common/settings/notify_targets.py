"""Notification targets: their kinds, the options of each kind, and their validation.

A `NotifyTarget` holds everything that is needed to send to it. In `[notify]`, the key `KIND` holds
its URL, and `OPTION_KEYS` names the key of each other option.
"""

from collections.abc import Mapping
from urllib.parse import SplitResult, parse_qs, urlsplit

import msgspec

from broker.common.settings.validation import is_loopback, is_public_address
from broker.wire.base import RedactedRepr

MAIL_SCHEMES = ("smtp", "smtps", "smtp+plain")
SMTPS_PORT = 465
TOKEN_BYTES_MIN = 4


def _name_keys(kind: str, *options: str, **irregular: str) -> dict[str, str]:
    return {option: f"{kind}_{option}" for option in options} | irregular


OPTION_KEYS: Mapping[str, Mapping[str, str]] = {
    "webhook": _name_keys("webhook", "secret_file", "ca_file", "allow_http"),
    "ntfy": _name_keys("ntfy", "user", "ca_file", "allow_http", secret_file="ntfy_token_file"),  # noqa: S106 (a key's name)
    "smtp": _name_keys(
        "smtp",
        "user",
        "ca_file",
        secret_file="smtp_password_file",  # noqa: S106 (a key's name)
        sender="smtp_from",
        recipients="smtp_to",
    ),
    "slack": _name_keys("slack", "ca_file", "allow_http"),
    "discord": {},
    "teams": {},
    "gotify": _name_keys("gotify", "ca_file", "allow_http", secret_file="gotify_token_file"),  # noqa: S106 (a key's name)
}
"""For each kind, the `[notify]` key of each `NotifyTarget` field that the kind supports."""
ORIGINAL_KINDS = frozenset({"webhook", "ntfy", "smtp"})
"""Existing setups rely on `notify.ca_file` pinning these, and on reading their URLs as JSON."""


class NotifyTarget(RedactedRepr, msgspec.Struct, frozen=True):
    """One destination for notifications. File names are relative to the node's home directory.

    Attributes:
        secret_file: The webhook's signing secret, a token, or the password of `user`.
        ca_file: CAs to trust in addition to the system's and the mesh's.
        trusts_only_ca_file: Whether `ca_file` replaces those instead, as `notify.ca_file` does.
        shared_files: The content of the files that come from the shared settings, by name.
    """

    kind: str
    url: str
    secret_file: str = ""
    user: str = ""
    sender: str = ""
    recipients: tuple[str, ...] = ()
    ca_file: str = ""
    trusts_only_ca_file: bool = False
    allow_http: bool = False
    shared_files: Mapping[str, bytes] = {}

    @property
    def has_token_in_url(self) -> bool:
        return "token" in parse_qs(self.url.partition("?")[2])

    @property
    def likely_mistake(self) -> str:
        """Advice if the URL is valid but probably not what the user means, else ""."""
        parts = urlsplit(self.url)
        if parts.scheme in {"smtp", "smtp+plain"} and parts.port == SMTPS_PORT:
            return f"port {SMTPS_PORT} expects TLS from the start: use smtps://{parts.netloc}"
        return ""

    def validate(self) -> None:
        """Raise `ValueError` if the target is incomplete or would expose data in plaintext."""
        keys = OPTION_KEYS[self.kind]
        parts = _parse_url(self.kind, self.url)
        if self.kind == "smtp":
            self._validate_smtp(parts)
        else:
            self._validate_http(parts)
        if self.user and not (self.secret_file and self.user.isprintable()):
            raise ValueError(f"{keys['user']} must be one line, and requires {keys['secret_file']}")
        if self.kind == "gotify" and not (self.secret_file or self.has_token_in_url):
            raise ValueError("gotify requires gotify_token_file")

    def _validate_http(self, parts: SplitResult) -> None:
        kind = self.kind
        host = parts.hostname or ""
        if parts.scheme == "https" or (parts.scheme == "http" and is_loopback(host)):
            return
        if parts.scheme != "http" or "allow_http" not in OPTION_KEYS[kind]:
            raise ValueError(f"{kind} must start with https://")
        if is_public_address(host):
            raise ValueError(
                f"{kind} must use https:// unless the server is on this machine or the LAN"
            )
        if not self.allow_http:
            raise ValueError(
                f"{kind} must use https:// unless the server is on this machine; for plain HTTP "
                f"on the LAN, use notify add --allow-http or set notify.{kind}_allow_http"
            )

    def _validate_smtp(self, parts: SplitResult) -> None:
        if parts.scheme not in MAIL_SCHEMES or parts.path not in {"", "/"} or parts.query:
            raise ValueError(
                "smtp must be smtp://HOST:PORT, smtps://HOST:PORT or smtp+plain://HOST:PORT"
            )
        if not self.sender or not self.recipients:
            raise ValueError("smtp requires smtp_from and smtp_to")
        for address in (self.sender, *self.recipients):
            _check_email_address(address)
        if bool(self.user) != bool(self.secret_file):
            raise ValueError("smtp_user and smtp_password_file must be set together")
        if parts.scheme != "smtp+plain":
            return
        if self.user:
            raise ValueError(
                "smtp_user requires smtp:// or smtps://, so that the password is encrypted"
            )
        if not is_loopback(parts.hostname or ""):
            raise ValueError(
                "smtp+plain:// is only allowed for a relay on this machine; use smtp://"
            )


def is_valid_token(token: str) -> bool:
    """Return whether a token can be sent in an HTTP header."""
    return len(token) >= TOKEN_BYTES_MIN and token.isascii() and token.isprintable()


def redact_url(url: str) -> str:
    """Return only the scheme, host and port, because any other part may be a secret."""
    scheme, separator, rest = url.partition("://")
    host = rest.partition("/")[0].rpartition("@")[2].partition("?")[0]
    return f"{scheme}://{host}/..." if separator else "..."


def redact_setting(name: str, value: object, *, as_json: bool) -> object:
    """Return a setting's value for printing: whoever knows a webhook's URL can post to it."""
    kind = name.removeprefix("notify.")
    if not value or kind not in OPTION_KEYS or kind == "smtp":
        return value
    return value if as_json and kind in ORIGINAL_KINDS else redact_url(str(value))


def _parse_url(name: str, url: str) -> SplitResult:
    try:
        parts = urlsplit(url)
        port = parts.port
    except ValueError as error:
        raise ValueError(f"{name}: {error}") from None
    if not parts.hostname or port == 0 or not url.isascii() or not url.isprintable() or " " in url:
        raise ValueError(f"{name} is not a valid URL, such as https://HOST/PATH")
    if parts.username is not None or parts.password is not None:
        advice = "; use notify add --user NAME" if "user" in OPTION_KEYS[name] else ""
        raise ValueError(f"{name} must not contain a user name or password{advice}")
    return parts


def _check_email_address(address: str) -> None:
    local, at, domain = address.rpartition("@")
    has_invalid_chars = any(not c.isprintable() or c in ' ,;:<>()[]\\"' for c in address)
    if not (local and at and domain) or has_invalid_chars or not address.isascii():
        raise ValueError(f"{address!r} is not a valid email address, such as ops@example.org")
