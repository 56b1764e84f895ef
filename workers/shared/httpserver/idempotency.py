"""Sans-IO support for `Idempotency-Key`, which makes a POST safe to retry.

The key determines the request ID under which the broker stores its reply. A retry therefore gets
the first response, even if the console was restarted in between.
"""

import hashlib
import hmac
import re

from broker.common.errors import ConflictError, MalformedMessageError

IDEMPOTENCY_HEADER = "Idempotency-Key"
KEY_LENGTH_MAX = 255
REQUEST_ID_BYTES = 16
_KEY = re.compile(rf"[\x21-\x7e]{{1,{KEY_LENGTH_MAX}}}")


def derive_request_id(key: str, caller: str, target: str, body: bytes) -> bytes:
    """Derive the broker request ID from an idempotency key.

    The hash covers the whole request. Reusing a key for a different request yields a different ID,
    and one client cannot receive another client's response.

    Args:
        key: The header value.
        caller: The authenticated client.
        target: The method and path.
        body: The raw request body.

    Raises:
        MalformedMessageError: The key is empty, longer than 255 characters or not visible ASCII.
    """
    if _KEY.fullmatch(key) is None:
        raise MalformedMessageError(
            f"{IDEMPOTENCY_HEADER} must be 1 to {KEY_LENGTH_MAX} visible ASCII characters",
            hint="send a new UUID with each request, and reuse it for retries",
        )
    digest = hashlib.sha256()
    for part in (key.encode(), caller.encode(), target.encode(), body):
        digest.update(len(part).to_bytes(8) + part)
    return digest.digest()[:REQUEST_ID_BYTES]


class IdempotentSecretGenerator:
    """Generates one-time-display secrets, such as tokens, identically for a retried request.

    The broker stores only hashes, so it cannot return a secret again. This class stores nothing
    either: it derives the secret from the request ID and a per-process `key` of 32 random bytes,
    generated at startup.
    """

    def __init__(self, key: bytes) -> None:
        self._key = key

    def generate(self, request_id: bytes | None, fresh: bytes) -> bytes:
        """Return the 32-byte secret for a request ID, or `fresh` if the request has no ID."""
        return hmac.digest(self._key, request_id, "sha256") if request_id else fresh


def check_secret_matches_stored_hash(stored_hash: str, derived_hash: str) -> None:
    """Check that the secret about to be returned is the one whose hash the broker stored.

    Args:
        stored_hash: The hash in the broker's reply, from the first request.
        derived_hash: The hash of the secret that this process would return.

    Raises:
        ConflictError: An earlier run of this process handled the first request.
    """
    if not hmac.compare_digest(stored_hash, derived_hash):
        raise ConflictError(
            "an earlier request already created this, and its secret cannot be shown again",
            hint="revoke it and create a new one with a different Idempotency-Key",
        )
