"""Bounded types for the identifiers and numbers in messages."""

from enum import StrEnum
from typing import Annotated, Literal

from msgspec import Meta

from broker.common import units
from broker.common.text import TEXT_LENGTH_MAX

RequestId = Annotated[bytes, Meta(min_length=16, max_length=16)]
"""A random ID. A retry reuses it and gets the original reply."""

Host = Annotated[str, Meta(min_length=1, max_length=253)]
"""A member's RFC 1123 host name. Only its length is checked here; see `rules.policy.names`."""

Text = Annotated[str, Meta(max_length=TEXT_LENGTH_MAX)]
"""Free text of bounded length, such as reasons, hints and log lines."""

Hex = Annotated[str, Meta(max_length=128, pattern=r"^[0-9a-f]*$(?!\n)")]
"""Lowercase hex, for serials, fingerprints and hashes. A bare `$` would allow a newline."""

TOTPCode = Annotated[str, Meta(min_length=6, max_length=16)]

Scope = Literal["read", "invite", "approve", "audit", "admin"]
"""What an API token or a browser session may do."""

NotificationEvent = Literal[
    "renewal.failed",
    "renewal.recovered",
    "hook.failed",
    "served.mismatch",
    "member.expiring",
    "member.expired",
    "member.doubled",
    "standby.unreachable",
    "failover.promoted",
    "failover.blocked",
    "approval.pending",
    "storage.failed",
    "storage.recovered",
    "merge.review",
    "ca.expiring",
    "root.expiring",
    "guest.expiring",
    "guest.registered",
    "redundancy.lost",
    "redundancy.restored",
    "revocation.recovered",
    "ssh.failing",
    "ssh.expiring",
    "member.joined",
    "problem.raised",
    "problem.resolved",
    "name.taken",
]
"""The events that `[notify] on` selects from."""

DER = Annotated[bytes, Meta(max_length=65536)]
"""One DER object."""
PEM = Annotated[str, Meta(max_length=32768)]
"""One CA certificate, whose size depends on its name constraints."""

UnixSeconds = Annotated[units.UnixSeconds, Meta(ge=0, le=1 << 40)]
"""Unix time. The bound keeps malicious values out of arithmetic and database columns."""

Count = Annotated[int, Meta(ge=0, lt=1 << 53)]
"""A non-negative integer that every JSON parser represents exactly."""

Port = Annotated[int, Meta(ge=0, le=65_535)]
"""A TCP port, or 0 if the listener is disabled."""

LeaseId = Annotated[int, Meta(ge=0, lt=1 << 62)]
"""The fencing number of a lease. It always increases, even across broker restarts."""

Term = Annotated[int, Meta(ge=0, lt=1 << 53)]
"""The fencing number of a primary. It increases with every promotion."""

Sequence = Annotated[int, Meta(ge=0, lt=1 << 53)]
"""The sequence number of a journal row."""

CAKeyCustody = Literal["none", "held", "stolen"]
"""Whether a host has had the key of a CA that is still trusted, or its theft is an open problem."""
Role = Literal["none", "client", "member", "standby", "primary"]

CAState = Literal["absent", "locked", "unlocked"]

ServedState = Literal["unknown", "served", "installed", "stale", "failed"]
"""The deployment status of a host's certificate.

`served`: a probe of the port saw the new serial. `installed`: it is on disk, with no port to probe.
`stale`: the port still serves the old certificate. `failed`: a hook or the installation failed and
was rolled back.
"""

DeploymentState = Literal[
    "unknown", "waiting", "served", "installed", "stale", "failed", "expired", "revoked"
]
"""A `ServedState`, `waiting` (for approval or for the service to start), `expired` or `revoked`."""

DeliveryState = Literal["unknown", "served", "installed", "stale", "failed", "expired", "away"]
"""The certificate status shown in the roster.

`expired` and `away` (no recent heartbeat) override the status that the host last reported.
"""


class Service(StrEnum):
    """The kinds of process that connect to the broker. Each handler lists those that it accepts."""

    ACME = "acme"
    ANNOUNCER = "announcer"
    APPROVAL = "approval"
    CONSOLE = "console"
    FAILOVER = "failover"
    GATEWAY = "gateway"
    HEARTBEAT = "heartbeat"
    NOTIFY = "notify"
    REMOTE_RENEWAL = "remote-renewal"
    RENEWAL = "renewal"
    ROSTER_SYNC = "roster-sync"
    VALIDATOR = "validator"
    WATCHDOG = "watchdog"


__all__ = [
    "DER",
    "CAState",
    "Count",
    "DeliveryState",
    "Hex",
    "Host",
    "LeaseId",
    "Port",
    "RequestId",
    "Role",
    "Sequence",
    "ServedState",
    "Service",
    "Term",
    "Text",
    "UnixSeconds",
]


SESSION_NAMES_MAX = 32
SessionNames = Annotated[
    tuple[Annotated[str, Meta(max_length=64)], ...], Meta(max_length=SESSION_NAMES_MAX)
]
"""The people with a dashboard session on a node."""
