"""Cache the provider's signing keys, so that no flood of tokens becomes a flood of requests."""

import asyncio

from broker.clock import boottime_ms
from broker.errors import BadCredentialError, PeerUnreachableError
from broker.runtime.paths import Paths
from workers.acme.login import id_token
from workers.shared.oidc import Provider

MAX_AGE_MS = 600_000
"""A key that the provider has withdrawn is accepted for at most this long."""
REFETCH_INTERVAL_MS = 60_000
RETRY_INTERVAL_MS = 5_000


class ProviderKeys:
    """The keys of one issuer. Concurrent requests share one fetch."""

    def __init__(self, paths: Paths, issuer: str) -> None:
        self.issuer = issuer
        self._paths = paths
        self._keys: list[id_token.Key] = []
        self._failure: PeerUnreachableError | None = None
        self._expires_ms = self._refetch_at_ms = self._retry_at_ms = 0
        self._fetching = asyncio.Lock()

    async def verify(self, token: id_token.UnverifiedToken) -> None:
        """Verify a token's signature. An unknown key causes a new fetch, at most once a minute.

        Raises:
            BadCredentialError: The provider did not sign the token.
            PeerUnreachableError: Its keys cannot be fetched.
        """
        if self._accepts(token):
            return
        async with self._fetching:
            if self._accepts(token):
                return
            now_ms = boottime_ms()
            is_stale = now_ms >= self._expires_ms
            if now_ms >= self._retry_at_ms and (is_stale or now_ms >= self._refetch_at_ms):
                await self._fetch()
                if not is_stale and self._failure is None:
                    self._refetch_at_ms = now_ms + REFETCH_INTERVAL_MS
        if self._failure is not None:
            raise PeerUnreachableError(self._failure.detail, hint=self._failure.hint)
        if not self._accepts(token):
            raise BadCredentialError(
                f"the ID token is not signed with a key of {self.issuer}",
                hint="if the provider has just changed its keys, sign in again in a minute",
            )

    def _accepts(self, token: id_token.UnverifiedToken) -> bool:
        return boottime_ms() < self._expires_ms and id_token.is_signed_by(token, self._keys)

    async def _fetch(self) -> None:
        try:
            jwks = await Provider(self._paths, self.issuer).ask(Provider.fetch_keys)
        except PeerUnreachableError as error:
            self._failure, self._retry_at_ms = error, boottime_ms() + RETRY_INTERVAL_MS
        else:
            self._keys, self._failure = id_token.import_keys(jwks), None
            self._expires_ms = boottime_ms() + MAX_AGE_MS
