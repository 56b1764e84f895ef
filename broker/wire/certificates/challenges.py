"""ACME challenge types and authorization states (RFC 8555 section 8, RFC 8737, RFC 8738).

The ACME server presents challenges, the broker assigns them, and the validator checks them.
"""

from typing import Literal

from broker.wire.base import Body, with_schema_name
from broker.wire.hostname import is_ip_address
from broker.wire.ids import Text, UnixSeconds

ChallengeKind = Literal["http-01", "dns-01", "tls-alpn-01"]
ProofState = Literal["granted", "pending", "processing", "valid", "invalid", "deactivated"]
Problem = Literal["", "connection", "dns", "incorrectResponse", "rejectedIdentifier", "tls"]
"""Why a challenge failed, as an error type from RFC 8555, section 6.7. Empty on success."""

WILDCARD_PREFIX = "*."
MDNS_SUFFIX = ".local"


@with_schema_name("Proof")
class ACMEAuthorizationState(Body, frozen=True):
    """The authorization state of one name in an order. A `granted` name needs no challenge.

    `challenge` is the type that the client chose and `at` is when it was validated. `problem` and
    `detail` describe a failure.
    """

    state: ProofState
    challenge: Text = ""
    at: UnixSeconds = UnixSeconds(0)
    problem: Text = ""
    detail: Text = ""


def get_challenge_types_for_name(name: str) -> tuple[ChallengeKind, ...]:
    """Return the challenge types that can validate a name.

    A wildcard has no server to contact. An IP address or an mDNS name has no TXT record that a
    client could set.
    """
    if name.startswith(WILDCARD_PREFIX):
        return ("dns-01",)
    if is_ip_address(name) or name.lower().endswith(MDNS_SUFFIX):
        return ("http-01", "tls-alpn-01")
    return ("http-01", "dns-01", "tls-alpn-01")
