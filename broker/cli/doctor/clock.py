"""Check this host's clock, which certificates, TOTP codes and failover depend on.

The clock is compared with another key holder's. If none responds, the kernel's synchronization
status is used.
"""

import contextlib
import ctypes
import http.client
from collections.abc import Iterable, Iterator

import msgspec

from broker.cli.doctor.context import DoctorContext
from broker.cli.doctor.finding import Finding
from broker.common.clock import wall_clock_s
from broker.common.duration import format_duration
from broker.common.host.container import is_in_container
from broker.common.host.remote_clock import fetch_remote_time
from broker.wire.node import Membership, NodeEndpoint

NAME = "clock"
TIMEX_BYTES = 512
"""Larger than `struct timex` on any platform. A zeroed struct makes the call read-only."""
TIME_ERROR = 5
"""The return value of adjtimex(2) when the clock is not synchronized."""
RESOLUTION_S = 1
"""The peer reports its time in whole seconds."""
HINT = "timedatectl set-ntp true, or install chrony"


class ClockStatus(msgspec.Struct, frozen=True):
    """The clock's offset from `host`. `ahead_s` is None if no other node responded."""

    host: str
    ahead_s: int | None
    is_synchronized: bool | None
    warn_s: int
    refuse_s: int


def check_clock_skew(node: DoctorContext) -> Iterator[Finding]:
    """Compare this host's clock with another node's."""
    host, ahead_s = _measure_peer_offset(node)
    settings = node.settings
    warn_s = settings.heartbeat.skew_warn.s
    refuse_s = settings.failover.skew_refuse.s
    yield build_clock_skew_finding(ClockStatus(host, ahead_s, _is_synchronized(), warn_s, refuse_s))


def build_clock_skew_finding(clock: ClockStatus) -> Finding:
    """Return the finding for the clock's offset and synchronization status."""
    if clock.ahead_s is None:
        if clock.is_synchronized is False:
            return Finding(NAME, "warn", "not synchronized by a time service", HINT)
        summary = (
            "synchronized by a time service"
            if clock.is_synchronized
            else "not compared: no other key holder responded"
        )
        return Finding(NAME, "ok" if clock.is_synchronized else "skip", summary)
    offset_s = abs(clock.ahead_s)
    if offset_s <= RESOLUTION_S:
        return Finding(NAME, "ok", f"within {RESOLUTION_S} s of {clock.host}")
    detail = (
        f"{format_duration(offset_s)} {'ahead of' if clock.ahead_s > 0 else 'behind'} {clock.host}"
    )
    if offset_s < clock.warn_s:
        return Finding(NAME, "ok", detail)
    return Finding(NAME, "fail" if offset_s >= clock.refuse_s else "warn", detail, HINT)


def _measure_peer_offset(node: DoctorContext) -> tuple[str, int | None]:
    """Return the first node that responds and how many seconds the local clock is ahead of it."""
    membership = node.membership
    if membership is None:
        return "", None
    for endpoint in _list_peer_endpoints(node, membership):
        for address in endpoint.addresses:
            with contextlib.suppress(OSError, http.client.HTTPException, ValueError, TypeError):
                roots = (membership.root_pem, *membership.other_roots)
                remote = fetch_remote_time(
                    address, endpoint.enroll_port, roots, endpoint.server_name
                )
                return endpoint.host, wall_clock_s() - remote.now
    return "", None


def _list_peer_endpoints(node: DoctorContext, membership: Membership) -> Iterable[NodeEndpoint]:
    status = node.status
    known = (membership.primary, *(status.node.key_holders if status else ()))
    return [endpoint for endpoint in known if endpoint.host != membership.host]


def _is_synchronized() -> bool | None:
    """Return whether the kernel reports a synchronized clock, or None if that is unknown."""
    if is_in_container():
        return None  # the host keeps the time, and our advice could not be followed here
    state = ctypes.CDLL(None).adjtimex(ctypes.create_string_buffer(TIMEX_BYTES))
    return None if state < 0 else bool(state != TIME_ERROR)
