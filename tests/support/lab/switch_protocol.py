"""The control protocol between a `Lab` and its switch process.

Each packet on the socket pair is one JSON object, and each request gets one reply. When the socket
closes, the switch exits along with everything it started.
"""

import msgspec

from tests.support.lab.link_simulation import LinkQuality

PACKET_BYTES_MAX = 65_536


class BootHostRequest(msgspec.Struct, frozen=True, tag="boot"):
    """Create a host's namespaces and connect it to the switch. The reply is `HostBootedReply`."""

    host: str
    address: str


class PowerOffHostRequest(msgspec.Struct, frozen=True, tag="power-off"):
    """Disconnect a host and then kill its processes, so that no FIN or RST reaches the LAN."""

    host: str


class SetLinkQualityRequest(msgspec.Struct, frozen=True, tag="set-link"):
    """Set the link quality in one direction between two hosts."""

    source: str
    target: str
    quality: LinkQuality


class RestoreAllLinksRequest(msgspec.Struct, frozen=True, tag="heal"):
    """Remove the faults from all links."""


class FrameCountsRequest(msgspec.Struct, frozen=True, tag="count-frames"):
    """Request the frame counters for one direction of a link. The reply is `FrameCountsReply`."""

    source: str
    target: str


class SwitchSuccessReply(msgspec.Struct, frozen=True, tag="done"):
    """The request has taken effect."""


class HostBootedReply(msgspec.Struct, frozen=True, tag="booted"):
    """The host is running. `pid` is its init process in the switch's PID namespace."""

    pid: int


class FrameCountsReply(msgspec.Struct, frozen=True, tag="frames"):
    """The frame counters for one direction of a link since the lab started."""

    passed: int
    dropped: int


class SwitchFailureReply(msgspec.Struct, frozen=True, tag="failed"):
    """The request failed."""

    reason: str


SwitchRequest = (
    BootHostRequest
    | PowerOffHostRequest
    | SetLinkQualityRequest
    | RestoreAllLinksRequest
    | FrameCountsRequest
)
SwitchReply = SwitchSuccessReply | HostBootedReply | FrameCountsReply | SwitchFailureReply

_request_decoder: msgspec.json.Decoder[SwitchRequest] = msgspec.json.Decoder(SwitchRequest)
_reply_decoder: msgspec.json.Decoder[SwitchReply] = msgspec.json.Decoder(SwitchReply)


def decode_switch_request(packet: bytes) -> SwitchRequest:
    """Decode a control request.

    Raises:
        msgspec.MsgspecError: The packet is not a valid request.
    """
    return _request_decoder.decode(packet)


def decode_switch_reply(packet: bytes) -> SwitchReply:
    """Decode a control reply."""
    return _reply_decoder.decode(packet)
