"""Messages of the OCSP responder."""

from typing import Annotated, Literal

from msgspec import Meta

from broker.wire import ids
from broker.wire.base import Reply, Request

NONCE_BYTES_MAX = 128
"""RFC 9654, section 2.1."""
Digest = Annotated[bytes, Meta(max_length=64)]
OCSPRefusal = Literal[
    "", "off", "unknown-issuer", "locked", "not-primary", "isolated", "recovering", "clock"
]


class GetOCSPResponse(Request, frozen=True, tag="get-ocsp-response"):
    """Get the signed status of the certificate with this CertID (RFC 6960, section 4.1.1).

    A `bare` response does not include the intermediate.
    """

    algorithm: Literal["sha1", "sha256", "sha384", "sha512"]
    name_hash: Digest
    key_hash: Digest
    serial: ids.Hex
    nonce: Annotated[bytes, Meta(max_length=NONCE_BYTES_MAX)] = b""
    bare: bool = False


class OCSPReply(Reply, frozen=True, tag="ocsp-reply"):
    """A DER OCSP response, or why there is none.

    A standby gives the addresses of the `primary`, and a member those of all `key_holders`.
    """

    response: ids.DER = b""
    refusal: OCSPRefusal = ""
    primary: tuple[ids.Text, ...] = ()
    key_holders: tuple[ids.Text, ...] = ()
