"""Authenticate requests on the dashboard's ports by API token, session or client certificate.

The HTTPS port accepts no tokens. The other port uses plain HTTP, so three rules protect its
credentials: it binds only to a loopback address, the `Host` header must name this machine (against
DNS rebinding), and responses carry no CORS headers.

A browser presents a client certificate whichever site caused the request, and has no `SameSite`
for it. Another site may therefore only link to the dashboard, and the `Host` header must be a name
in this node's certificate.
"""

import hashlib
import re
import ssl
from collections.abc import Collection
from ipaddress import ip_address

from msgspec.structs import replace

from broker.common.clock import boottime_ms
from broker.common.errors import BadCredentialError, ForbiddenError, MeshError, SettingsError
from broker.common.sentences import Command, Wording
from broker.common.units import Millis
from broker.wire.base import Ack
from broker.wire.people.dashboard import (
    AuthenticateDashboardCertificate,
    CheckDashboardSession,
    DashboardGrants,
)
from broker.wire.people.operator_names import GRANT_OPERATOR_SUFFIX, TOKEN_OPERATOR_PREFIX
from broker.wire.people.tokens import AuthenticateAPIToken, TokenView
from broker.wire.reasons import Reason
from workers.console.sessions import Session, SessionStore
from workers.shared.httpserver.dispatch import RequestCredentials
from workers.shared.httpserver.listener import parse_host_and_port
from workers.shared.httpserver.routes import BrokerRequester, Caller, RouteScope

TOKEN_PREFIX = "cmt_"
"""A fixed prefix lets secret scanners find leaked tokens in source code and logs."""
_TOKEN = re.compile(TOKEN_PREFIX + r"[A-Za-z0-9_-]{43}")
_HOST = re.compile(r"(?P<name>\[[0-9A-Fa-f:.]+\]|[^:\[\]]+)(?::[0-9]{1,5})?")


def _is_loopback_address(host: str) -> bool:
    try:
        return ip_address(host).is_loopback
    except ValueError:
        return False


def check_loopback_address(address: str) -> None:
    """Raise SettingsError unless `address` is a `host:port` on the loopback interface."""
    host, _port = parse_host_and_port(address)
    if not _is_loopback_address(host):
        raise SettingsError(
            f'listen.dashboard "{address}" is not a loopback address',
            hint='the dashboard uses plain HTTP: set "127.0.0.1:7641" or "[::1]:7641", '
            'or "" to disable it, and use an SSH tunnel for remote access',
        )


def require_localhost_host_header(header: str) -> None:
    """Raise ForbiddenError unless the `Host` header is localhost or a loopback address."""
    match = _HOST.fullmatch(header)
    name = match["name"].lower().strip("[]") if match else ""
    if name != "localhost" and not _is_loopback_address(name):
        raise ForbiddenError(
            "this port only accepts requests addressed to localhost",
            hint="use http://localhost or http://127.0.0.1",
        )


def has_scope(scopes: Collection[str], required: RouteScope) -> bool:
    """Return whether `scopes` satisfy the required scope. `admin` implies all but `uid`."""
    return required != "uid" and (required in ("none", "any", *scopes) or "admin" in scopes)


def require_scope_for_route(
    holder: str, scopes: Collection[str], required: RouteScope, command: Wording
) -> None:
    """Check that a token or session has the scope that a route requires.

    Args:
        holder: The token or session, as named in the error.
        scopes: The scopes it was granted.
        required: The scope that the route requires.
        command: The command to suggest for obtaining that scope.

    Raises:
        ForbiddenError: The scope is missing, or the route is only for the local user.
    """
    if required == "uid":
        raise ForbiddenError(
            "only the user who runs the node may do this; API tokens may not",
            hint="use the certmesh command on this machine",
            reason=Reason.TOKEN_NOT_ALLOWED,
        )
    if not has_scope(scopes, required):
        raise ForbiddenError(
            f"{holder} lacks the {required} scope", hint=t"{command} --scope {required}"
        )


class APITokenAuthenticator:
    """Authenticates API tokens. Nothing is cached, so a revocation applies at once."""

    def __init__(self, broker: BrokerRequester) -> None:
        self._broker = broker

    async def __call__(self, caller: Caller, credentials: RequestCredentials) -> Caller:
        """Authenticate the bearer token and return the caller with the token as its operator.

        Raises:
            BadCredentialError: The token is missing or invalid.
            ForbiddenError: The token lacks the scope, or the `Host` header is not local.
            MeshError: The broker is unavailable, so the request is denied.
        """
        require_localhost_host_header(credentials.host)
        if credentials.scope == "none":
            return caller
        if _TOKEN.fullmatch(credentials.bearer) is None:
            raise BadCredentialError(
                "this port requires an API token",
                hint=t"{Command('certmesh token create NAME')}; send it as `Authorization: Bearer "
                t"cmt_...`",
            )
        request = AuthenticateAPIToken(hash_token(credentials.bearer), caller.source)
        view = await self._broker.ask(request, TokenView)
        require_scope_for_route(
            f"token {view.name}",
            view.scopes,
            credentials.scope,
            Command("certmesh token create NAME"),
        )
        return replace(
            caller,
            operator=TOKEN_OPERATOR_PREFIX + view.name,
            lacks_admin_scope="admin" not in view.scopes,
            is_token_or_session=True,
        )


def hash_token(token: str) -> str:
    """Return the SHA-256 hash of a token, which is all that the ledger stores."""
    return hashlib.sha256(token.encode()).hexdigest()


class SessionCaller(Caller, frozen=True, kw_only=True):
    """A caller authenticated by a browser session, or by a client certificate.

    A certificate's `session` is not stored, and lasts for one request.
    """

    session: Session
    by_certificate: bool = False


def identify_login(caller: Caller) -> tuple[str, str]:
    """Operators can share a name. A certificate has no lasting session, but a name of its own."""
    if isinstance(caller, SessionCaller) and not caller.by_certificate:
        return caller.operator, caller.session.browser_key
    return caller.operator, ""


def check_same_origin(credentials: RequestCredentials, scheme: str = "http") -> None:
    """Raise ForbiddenError for a cross-origin request that changes state (CSRF protection).

    A missing `Origin` header counts as cross-origin.
    """
    if credentials.changes and credentials.origin != f"{scheme}://{credentials.host}":
        raise ForbiddenError(
            "this request did not come from a page of this dashboard",
            hint="open the page in this dashboard and try again",
        )


class DashboardAuthenticator:
    """Authenticates dashboard requests by session cookie, API token or client certificate.

    On the loopback port, the token is used if the request has one, or if it has no valid session.
    On the HTTPS port, the certificate is used if the request has no valid session.
    """

    def __init__(self, sessions: SessionStore, broker: BrokerRequester) -> None:
        self._sessions = sessions
        self._broker = broker
        self._tokens = APITokenAuthenticator(broker)

    async def __call__(self, caller: Caller, credentials: RequestCredentials) -> Caller:
        """Return the authenticated caller. Raises the same errors as `APITokenAuthenticator`."""
        session = self._sessions.find_session(credentials.cookies, boottime_ms())
        if not self._sessions.https:
            require_localhost_host_header(credentials.host)
            if credentials.bearer or session is None:
                return await self._tokens(caller, credentials)
        if credentials.scope == "none":
            return caller
        by_certificate = session is None
        holder = "this session"
        command = Command("certmesh open")
        if session is None:
            person, session = await self._authenticate_certificate(credentials)
            holder = person
            command = Command(f"certmesh dashboard grant {person}")
        else:
            await self._check_session(session, changes=credentials.changes)
        check_same_origin(credentials, "https" if self._sessions.https else "http")
        require_scope_for_route(holder, session.scopes, credentials.scope, command)
        return SessionCaller(
            source=caller.source,
            operator=session.operator,
            lacks_admin_scope="admin" not in session.scopes,
            is_token_or_session=True,
            session=session,
            by_certificate=by_certificate,
        )

    async def _check_session(self, session: Session, *, changes: bool) -> None:
        """End a session, and raise BadCredentialError, if its operator's access was revoked."""
        try:
            await self._broker.ask(CheckDashboardSession(session.describe()), Ack)
        except BadCredentialError:
            self._sessions.end(session)
            raise
        except MeshError:
            if changes:  # a page's event stream outlives a restart of the broker
                raise

    async def _authenticate_certificate(
        self, credentials: RequestCredentials
    ) -> tuple[str, Session]:
        """Return the person and the scopes. Nothing is cached, so a revocation applies at once."""
        if not self._sessions.server_names:
            raise BadCredentialError(
                "this port requires a browser session", hint=Command("certmesh open --https")
            )
        request = _read_client_certificate(credentials.tls)
        _require_own_site(credentials, self._sessions.server_names)
        (grant,) = (await self._broker.ask(request, DashboardGrants)).grants
        operator = grant.person + GRANT_OPERATOR_SUFFIX
        return grant.person, Session(operator, grant.scopes, Millis(0))


def _read_client_certificate(tls: ssl.SSLObject | None) -> AuthenticateDashboardCertificate:
    """Identify the certificate that the TLS handshake has verified."""
    if tls is None or (der := tls.getpeercert(binary_form=True)) is None:
        raise BadCredentialError(
            "no client certificate was presented", hint=Command("certmesh dashboard grant PERSON")
        )
    from cryptography import x509  # noqa: PLC0415 (only the HTTPS listener needs it)

    serial = x509.load_der_x509_certificate(der).serial_number
    return AuthenticateDashboardCertificate(f"{abs(serial):x}", hashlib.sha256(der).hexdigest())


def _require_own_site(credentials: RequestCredentials, names: Collection[str]) -> None:
    """Raise ForbiddenError for a foreign `Host`, or a request made by another site's page."""
    match = _HOST.fullmatch(credentials.host)
    if match is None or match["name"].strip("[]").lower().removesuffix(".") not in names:
        raise ForbiddenError(
            "this port only accepts requests addressed to a name in the node's certificate",
            hint=t"use the URL from {Command('certmesh dashboard list')}",
        )
    if credentials.is_embedded or credentials.origin not in ("", f"https://{credentials.host}"):
        raise ForbiddenError(
            "this request did not come from a page of this dashboard",
            hint="open the page in this dashboard and try again",
        )
