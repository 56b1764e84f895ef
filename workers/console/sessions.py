"""Dashboard sessions: one-time login links and the cookies they are exchanged for.

Links are only issued over the local socket, so each session carries the name of a user
authenticated by the kernel. Links and sessions are kept in memory only. A process that takes over
the port after a crash can therefore only collect cookies that are no longer valid.
"""

import hashlib
import secrets
from collections import OrderedDict
from collections.abc import Mapping

import msgspec
from msgspec.structs import replace

from broker.common.clock import wall_clock_s
from broker.common.errors import BadCredentialError
from broker.common.sentences import Command
from broker.common.units import Millis, UnixSeconds
from broker.wire.base import RedactedRepr
from broker.wire.ids import Scope
from broker.wire.people.dashboard import DashboardSession
from broker.wire.reasons import Reason

LINK_TTL_MS = 120_000
SESSION_TTL_MS = 8 * 3_600_000
"""One working day. Activity does not extend a session."""
ENTRIES_MAX = 64
SECRET_BYTES = 32


class Session(RedactedRepr, msgspec.Struct, frozen=True):
    """A session's operator, scopes and expiry time on the boot clock.

    `browser_key` is a second secret, which only the login page contains. The browser keeps it in
    storage that, unlike a cookie, is never sent to other ports of the same host.
    """

    operator: str
    scopes: tuple[Scope, ...]
    ends_ms: Millis
    browser_key: str = msgspec.field(default_factory=lambda: secrets.token_urlsafe(SECRET_BYTES))
    opened_at: UnixSeconds = msgspec.field(default_factory=wall_clock_s)

    def describe(self) -> DashboardSession:
        return DashboardSession(self.operator, self.opened_at)


class SessionStore:
    """Unused login links and active sessions, oldest first.

    Cookies are not isolated by port, so each process uses a random cookie name. Otherwise the
    dashboards of several nodes on one machine would overwrite each other's cookies. Each listener
    has its own store, so a link or cookie that has traveled over plain HTTP is useless elsewhere.

    Attributes:
        server_names: The names and addresses under which the listener also accepts client
            certificates; empty if it accepts none.
    """

    def __init__(self, *, https: bool = False) -> None:
        self.https = https
        self.server_names: frozenset[str] = frozenset()
        self.cookie = f"{'__Host-' if https else ''}certmesh-{secrets.token_hex(4)}"
        self._links: OrderedDict[str, Session] = OrderedDict()
        self._open: OrderedDict[str, Session] = OrderedDict()

    def create_login_link(self, operator: str, scopes: tuple[Scope, ...], now_ms: Millis) -> str:
        """Create a single-use login link and return its secret."""
        return _store_under_new_secret(
            self._links, Session(operator, scopes, Millis(now_ms + LINK_TTL_MS))
        )

    def redeem_login_link(self, link: str, now_ms: Millis) -> str:
        """Exchange a login link for a session and return the cookie value.

        Raises:
            BadCredentialError: The link is unknown, expired or already used.
        """
        link_session = self._links.pop(_hash_secret(link), None)
        if link_session is None or now_ms >= link_session.ends_ms:
            raise BadCredentialError(
                "this link was already used or is more than two minutes old",
                hint=t"run `{Command('certmesh open')}` to get a new one",
                reason=Reason.LOGIN_LINK_EXPIRED,
            )
        return _store_under_new_secret(
            self._open, replace(link_session, ends_ms=Millis(now_ms + SESSION_TTL_MS))
        )

    def find_session(self, cookies: Mapping[str, str], now_ms: Millis) -> Session | None:
        """Return the unexpired session that matches the request's cookies, if any."""
        session = self._open.get(_hash_secret(cookies.get(self.cookie, "")))
        return session if session is not None and now_ms < session.ends_ms else None

    def list_valid(self, now_ms: Millis) -> list[Session]:
        """Return the links and sessions that have not expired."""
        return [
            one for one in (*self._links.values(), *self._open.values()) if now_ms < one.ends_ms
        ]

    def end(self, session: Session) -> None:
        """Remove a session. Its open streams stop before their next chunk."""
        for digest, stored in list(self._open.items()):
            if stored is session:
                del self._open[digest]


def _store_under_new_secret(store: OrderedDict[str, Session], session: Session) -> str:
    secret = secrets.token_urlsafe(SECRET_BYTES)
    store[_hash_secret(secret)] = session
    while len(store) > ENTRIES_MAX:
        store.popitem(last=False)
    return secret


def _hash_secret(secret: str) -> str:
    return hashlib.sha256(secret.encode(errors="surrogatepass")).hexdigest()
