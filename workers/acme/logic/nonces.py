"""Single-use anti-replay nonces (RFC 8555, 6.5)."""

from collections import OrderedDict
from collections.abc import Callable

from broker.common.units import Millis

NONCES_MAX = 10_000
NONCE_TTL_MS = 3_600_000


class NonceStore:
    """Issued nonces that are still unused. A restart loses them, which costs clients one retry.

    Args:
        generate: Returns a new unpredictable string.
    """

    def __init__(self, generate: Callable[[], str]) -> None:
        self._generate = generate
        self._expires_ms: OrderedDict[str, int] = OrderedDict()

    def __len__(self) -> int:
        return len(self._expires_ms)

    def issue(self, now_ms: Millis) -> str:
        """Issue a nonce, evicting the oldest one if the store is full."""
        nonce = self._generate()
        self._expires_ms[nonce] = now_ms + NONCE_TTL_MS
        if len(self._expires_ms) > NONCES_MAX:
            self._expires_ms.popitem(last=False)
        return nonce

    def consume(self, nonce: str, now_ms: Millis) -> bool:
        """Consume `nonce` and return whether it was valid."""
        return self._expires_ms.pop(nonce, 0) > now_ms
