"""Ask OpenSSL's TLS client whether it accepts a server's chain.

`ssl` verifies a chain only during a handshake, and we do not have the server's key. But a TLS 1.2
server sends its chain unencrypted, and the client verifies it before the server proves that it has
the key. So a client in memory is given just those first two messages (RFC 5246 7.4.1.3 and 7.4.2).

`ssl` cannot set the time of a verification, so the caller must check the dates.
"""

import functools
from collections.abc import Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Final, NamedTuple

if TYPE_CHECKING:
    import ssl

X509_V_FLAG_NO_CHECK_TIME: Final = 0x200000
RECORD_BYTES_MAX: Final = 16_384

_CIPHERS: Final = "ECDHE-RSA-AES128-GCM-SHA256:ECDHE-ECDSA-AES128-GCM-SHA256:@SECLEVEL=2"
"""Level 2 is the default of Python, of Debian and of OpenSSL since 3.2."""
_RSA_SUITE: Final = b"\xc0\x2f"
_ECDSA_SUITE: Final = b"\xc0\x2b"
"""It also serves EdDSA keys (RFC 8422)."""
_TLS_1_2: Final = b"\x03\x03"
_HANDSHAKE_RECORD: Final = b"\x16"
_SERVER_HELLO: Final = b"\x02"
_CERTIFICATE: Final = b"\x0b"
_NO_COMPRESSION: Final = b"\x00"
_RENEGOTIATION_INFO: Final = b"\xff\x01\x00\x01\x00"
_EXTENDED_MASTER_SECRET: Final = b"\x00\x17\x00\x00"


class Rejection(NamedTuple):
    """OpenSSL's reason. `code` is an `X509_V_ERR_*` value, or 0 for another TLS error."""

    code: int
    message: str


def find_rejection(
    chain: Sequence[bytes], roots: tuple[bytes, ...], *, has_rsa_key: bool
) -> Rejection | None:
    """Return why OpenSSL rejects a DER chain, whose leaf comes first, or None if it accepts it."""
    import ssl  # noqa: PLC0415 (slow import, which a broker without devices does not need)

    to_client = ssl.MemoryBIO()
    to_client.write(_encode_server_messages(chain, _RSA_SUITE if has_rsa_key else _ECDSA_SUITE))
    try:
        with suppress(ssl.SSLWantReadError):  # it has accepted the chain, and waits for more
            _create_client(roots).wrap_bio(to_client, ssl.MemoryBIO()).do_handshake()
    except ssl.SSLCertVerificationError as error:
        return Rejection(error.verify_code, error.verify_message)
    except ssl.SSLError as error:
        return Rejection(0, str(error.reason or error).lower().replace("_", " "))
    return None


@functools.lru_cache(maxsize=4)
def _create_client(roots: tuple[bytes, ...]) -> ssl.SSLContext:
    import ssl  # noqa: PLC0415 (as above)

    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.maximum_version = ssl.TLSVersion.TLSv1_2
    context.set_ciphers(_CIPHERS)
    # As in curl and in browsers, a trusted CA need not be self-signed.
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN | X509_V_FLAG_NO_CHECK_TIME
    for root in roots:
        with suppress(ssl.SSLError):  # a root that OpenSSL cannot read vouches for nothing
            context.load_verify_locations(cadata=root)
    return context


def _encode_server_messages(chain: Sequence[bytes], suite: bytes) -> bytes:
    random = bytes(32)
    session_id = _prefix_length(b"", 1)
    extensions = _prefix_length(_RENEGOTIATION_INFO + _EXTENDED_MASTER_SECRET, 2)
    hello = _TLS_1_2 + random + session_id + suite + _NO_COMPRESSION + extensions
    certificates = _prefix_length(b"".join(_prefix_length(der, 3) for der in chain), 3)
    messages = _SERVER_HELLO + _prefix_length(hello, 3)
    messages += _CERTIFICATE + _prefix_length(certificates, 3)
    return b"".join(
        _HANDSHAKE_RECORD + _TLS_1_2 + _prefix_length(messages[start : start + RECORD_BYTES_MAX], 2)
        for start in range(0, len(messages), RECORD_BYTES_MAX)
    )


def _prefix_length(content: bytes, size_bytes: int) -> bytes:
    return len(content).to_bytes(size_bytes) + content
