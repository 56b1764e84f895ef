"""Read an OpenID Connect provider's metadata and keys, and test a client's registration there.

Every call runs in a thread and has a deadline. Only HTTPS is used, verified against the system's
trust store and the mesh's roots, and no redirect to another server is followed.
"""

import asyncio
import contextlib
import secrets
from collections.abc import Callable
from email.utils import parsedate_to_datetime
from typing import Any
from urllib.parse import parse_qs, urlencode, urljoin, urlsplit

import msgspec
import requests
from msgspec.structs import replace

from broker.common.clock import wall_clock_s
from broker.common.duration import format_duration_floor
from broker.common.errors import ConflictError, MalformedMessageError, PeerUnreachableError
from broker.common.runtime.paths import Paths
from broker.common.settings.sections import OutboundSettings
from broker.wire.monitoring.problems import Problem, ProblemCode, build_warning
from broker.wire.people.login import REDIRECT_URI, LoginConfig
from workers.shared.peers import external_post
from workers.shared.peers.abortable_sockets import OpenSockets
from workers.shared.peers.threaded_calls import ThreadedCalls

TIMEOUT_S = 10.0
DISCOVERY_PATH = "/.well-known/openid-configuration"
ALGORITHMS = (
    *(f"{family}{bits}" for family in ("RS", "PS", "ES") for bits in (256, 384, 512)),
    *("EdDSA", "Ed25519"),
)
"""Only asymmetric ones. A MAC's key would be the client secret, and a public client has none."""
KEYS_MAX = 32
CLOCK_WARNING_S = 60
OK = 200
BAD_REQUEST = 400
NOT_FOUND = 404
_CLIENT_ERRORS = frozenset({"invalid_client", "unauthorized_client"})
_ISSUER_HINT = "check the issuer URL, and that the CA's machine can reach it"


class _Metadata(msgspec.Struct, frozen=True):
    """The fields that are used of OpenID Connect Discovery 1.0, section 3."""

    issuer: str
    jwks_uri: str
    authorization_endpoint: str
    token_endpoint: str
    device_authorization_endpoint: str | None = None
    scopes_supported: list[str] | None = None
    claims_supported: Any = None


class _KeySet(msgspec.Struct, frozen=True):
    keys: list[dict[str, Any]]


class _TokenError(msgspec.Struct, frozen=True):
    error: str
    error_description: str = ""


class OIDCProvider:
    """Blocking requests to one provider. Use `ask` from an event loop."""

    def __init__(self, paths: Paths, outbound: OutboundSettings, issuer: str) -> None:
        self._paths = paths
        self._outbound = outbound
        self._issuer = issuer
        self._sockets = OpenSockets()
        self._date = ""

    async def ask[T](self, call: Callable[[OIDCProvider], T]) -> T:
        """Run `call` in a thread.

        Raises:
            PeerUnreachableError: The provider did not answer in time, or its answer is unusable.
        """
        loop = asyncio.get_running_loop()
        finished = asyncio.Event()
        with contextlib.closing(ThreadedCalls[None, T]()) as calls:
            loop.add_reader(calls.wakeup.fileno(), finished.set)
            try:
                calls.start(None, self._sockets, lambda: call(self))
                await asyncio.wait_for(finished.wait(), TIMEOUT_S)
            except TimeoutError:
                raise self._make_error(f"did not answer within {TIMEOUT_S:.0f} seconds") from None
            finally:
                loop.remove_reader(calls.wakeup.fileno())
            result = calls.collect_finished()[None]
        if isinstance(result, Exception):
            raise result
        return result

    def fetch_keys(self) -> list[dict[str, Any]]:
        """Return the provider's public signing keys, as JWKs."""
        return self._fetch_keys(self._discover())

    def test(self, config: LoginConfig) -> tuple[LoginConfig, list[Problem]]:
        """Test the provider without signing in. Return the config with its scopes, and warnings.

        Raises:
            ConflictError: The provider refuses the client, its redirect URI or a scope.
        """
        metadata = self._discover()
        self._fetch_keys(metadata)
        offered = (s for s in ("profile", "groups") if s in (metadata.scopes_supported or ()))
        scopes = config.scopes or ("email", *offered)
        config = replace(config, scopes=tuple(dict.fromkeys(("openid", *scopes))))
        warnings = [
            build_warning(ProblemCode.LOGIN_UNTESTED, f"{doubt[:900]}; sign in once to test it")
            for test in (self._start_authorization, self._redeem_unknown_code, _check_groups_claim)
            if (doubt := test(metadata, config))
        ]
        if not metadata.device_authorization_endpoint:
            warnings.append(
                build_warning(
                    ProblemCode.LOGIN_NO_DEVICE_FLOW,
                    "the provider has no device flow, so `step` cannot use --console",
                )
            )
        with contextlib.suppress(ValueError, OverflowError):
            skew_s = abs(int(parsedate_to_datetime(self._date).timestamp()) - wall_clock_s())
            if skew_s > CLOCK_WARNING_S:
                warnings.append(
                    build_warning(
                        ProblemCode.LOGIN_CLOCK_SKEWED,
                        f"the provider's clock differs from this machine's by "
                        f"{format_duration_floor(skew_s)}, so its tokens may be refused",
                    )
                )
        return config, warnings

    def _discover(self) -> _Metadata:
        metadata = self._get_json(self._issuer.rstrip("/") + DISCOVERY_PATH, _Metadata)
        if metadata.issuer != self._issuer:  # OpenID Connect Discovery 1.0, section 4.3
            raise self._make_error(
                f"calls itself {metadata.issuer[:256]!r}", "use exactly that URL as --issuer"
            )
        self._require_https(metadata.token_endpoint)
        return metadata

    def _fetch_keys(self, metadata: _Metadata) -> list[dict[str, Any]]:
        keys = [
            key
            for key in self._get_json(metadata.jwks_uri, _KeySet).keys
            if key.get("kty") in ("RSA", "EC", "OKP") and key.get("use", "sig") == "sig"
        ]
        if not keys:
            raise self._make_error(
                "publishes no public signing key", "have it sign ID tokens with RS256 or ES256"
            )
        return keys[:KEYS_MAX]

    def _start_authorization(self, metadata: _Metadata, config: LoginConfig) -> str:
        """Begin a sign-in. Raise if it is refused, and return a reason if that is unclear."""
        query = {
            "response_type": "code",
            "client_id": config.client_id,
            "redirect_uri": REDIRECT_URI,
            "scope": " ".join(config.scopes),
            "code_challenge_method": "S256",
            **{name: secrets.token_urlsafe(32) for name in ("code_challenge", "state", "nonce")},
        }
        url = metadata.authorization_endpoint
        url += f"{'&' if '?' in url else '?'}{urlencode(query)}"
        try:
            answer = self._send(url)
            if target := _find_forwarded_request(url, answer.headers.get("location", "")):
                answer = self._send(target)
        except MalformedMessageError:
            return ""  # a large login page
        page, _, parameters = answer.headers.get("location", "").partition("?")
        errors = parse_qs(parameters).get("error", [])
        if page.endswith("/error"):
            errors.append("it redirects to an error page")
        if answer.status in {BAD_REQUEST, NOT_FOUND}:
            errors.append(f"HTTP status {answer.status}")
        if errors:
            raise ConflictError(
                f"the provider refuses a sign-in for the client {config.client_id!r} with the "
                f"scopes {query['scope'][:256]!r}: {errors[0][:200]}",
                hint=f"register a public client with the redirect URI {REDIRECT_URI} there, or "
                "correct --client-id or --scope",
            )
        # Kerberos or a bot filter may turn the CA away, but not a browser.
        is_error = answer.status > BAD_REQUEST
        return f"the provider's sign-in page has HTTP status {answer.status}" if is_error else ""

    def _redeem_unknown_code(self, metadata: _Metadata, config: LoginConfig) -> str:
        """Like `_start_authorization`. The provider should object to the code, not the client."""
        form = {
            "grant_type": "authorization_code",
            "client_id": config.client_id,
            "client_secret": config.client_secret,  # `step` sends it even if it is empty
            "redirect_uri": REDIRECT_URI,
            **{name: secrets.token_urlsafe(32) for name in ("code", "code_verifier")},
        }
        try:
            answer = self._send(metadata.token_endpoint, form)
            refusal = msgspec.json.decode(answer.body, type=_TokenError)
        except PeerUnreachableError as error:  # only laptops have to reach it
            return error.detail
        except MalformedMessageError, ValueError, RecursionError, msgspec.MsgspecError:
            return "the provider's token endpoint does not answer as OAuth specifies"
        if refusal.error in _CLIENT_ERRORS or "client_secret" in refusal.error_description:
            raise ConflictError(
                f"the provider gives no token to the client {config.client_id!r}: "
                f"{(refusal.error_description or refusal.error)[:200]}",
                hint="make it a public client; if the provider has none, use --client-secret",
            )
        return ""

    def _get_json[T](self, url: str, kind: type[T]) -> T:
        try:
            answer = self._send(url)
            if answer.status != OK:
                raise self._make_error(f"answered {url[:300]} with HTTP status {answer.status}")
            return msgspec.json.decode(answer.body, type=kind)
        except (MalformedMessageError, ValueError, RecursionError, msgspec.MsgspecError) as error:
            raise self._make_error(f"sent an unusable {url[:300]}: {error}") from None

    def _send(self, url: str, form: dict[str, str] | None = None) -> external_post.ExternalResponse:
        self._require_https(url)
        try:
            context = external_post.build_tls_context(self._paths)
            with external_post.open_session(context, url, self._sockets, self._outbound) as session:
                if form is not None:
                    headers = {"Content-Type": "application/x-www-form-urlencoded"}
                    return external_post.post_to_external_server(
                        session, url, urlencode(form).encode(), headers, TIMEOUT_S
                    )
                answer = external_post.get_from_external_server(session, url, TIMEOUT_S)
        except requests.exceptions.SSLError as error:
            raise self._make_error(
                f"failed the TLS handshake: {_find_cause(error)}",
                "give it a certificate from this mesh, or from a CA that the CA's machine trusts",
            ) from None
        except requests.exceptions.ProxyError as error:
            raise self._make_error(
                f"is unreachable through {self._outbound.proxy}: {_find_cause(error)}",
                "check outbound.proxy, or add the provider to outbound.no_proxy",
            ) from None
        except (requests.RequestException, OSError, ValueError) as error:
            raise self._make_error(f"is unreachable from the CA: {_find_cause(error)}") from None
        self._date = answer.headers.get("date", "")
        return answer

    def _require_https(self, url: str) -> None:
        with contextlib.suppress(ValueError):
            if (parts := urlsplit(url)).scheme == "https" and parts.hostname:
                return
        raise self._make_error(f"needs HTTPS, but has the URL {url[:300]!r}", "use an https:// URL")

    def _make_error(self, problem: str, hint: str = _ISSUER_HINT) -> PeerUnreachableError:
        return PeerUnreachableError(f"the provider {self._issuer} {problem}"[:1024], hint=hint)


def _find_forwarded_request(url: str, location: str) -> str:
    """Return the URL if a redirect hands the same request to the same server, and otherwise "".

    Dex checks the redirect URI and the scopes only there.
    """
    with contextlib.suppress(ValueError):
        old = urlsplit(url)
        new = urlsplit(urljoin(url, location))
        if location and old[:2] == new[:2] and parse_qs(old.query) == parse_qs(new.query):
            return new.geturl()
    return ""


def _check_groups_claim(metadata: _Metadata, config: LoginConfig) -> str:
    """Name GitLab's claim, but do not choose it: on a public server, anyone can create a group."""
    claims = metadata.claims_supported if isinstance(metadata.claims_supported, list) else []
    if config.groups and config.groups_claim == "groups" and "groups_direct" in claims:
        return "GitLab's ID tokens have no claim 'groups'; use --groups-claim groups_direct"
    return ""


def _find_cause(error: BaseException) -> str:
    """Return the system's own message, which requests and urllib3 wrap several times."""
    while inner := error.__cause__ or error.__context__:
        error = inner
    text = getattr(error, "verify_message", None) or getattr(error, "strerror", None) or error
    return str(text)[:200]
