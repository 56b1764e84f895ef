"""Factories for all ZeroMQ sockets, with every option set explicitly.

- LINGER is bounded, because the default blocks forever at exit if the peer is gone.
- IMMEDIATE prevents queuing for a disconnected broker, so a request that its caller abandoned is
  not executed later. It also makes "writable" mean "connected"; see `broker.client.sync_client`.
- ZMTP heartbeats are off. Over ipc the kernel reports a dead peer immediately. Dropping the
  connection to a frozen broker would make the client reconnect with an identity that the broker
  still holds. `Beat` messages detect frozen peers instead.
- ROUTER_HANDOVER is off, so that no peer can take over an identity that is in use.

TCP connections between the broker and remote renewal workers differ in three ways:

- They use CURVE with an enforced ZAP domain. Otherwise libzmq accepts any peer while no ZAP handler
  is bound. They have a separate context, whose I/O thread does the cryptography for unauthenticated
  peers.
- The kernel detects a dead link, with TCP keepalive and a retransmission timeout. The broker times
  out first (`REMOTE_TTL_MS` < `REMOTE_TIMEOUT_MS`), so the identity is free when the worker
  reconnects. ZMTP heartbeats stay off: libzmq 4.3.5 aborts the process if it sends a PING or
  PONG on a connection that was reset while its receive queue was full. It always answers a peer's
  PING, so the broker's queue has no high-water mark; `engine.processes.remote_socket` limits it.
- Reconnects are slower, and the frame size limit is lower.
"""

import os
import sys
from collections.abc import Collection, Sequence
from pathlib import Path
from typing import Any

import zmq

from broker.common.runtime.files import is_group_shared_directory
from broker.common.runtime.zmq_curve_keys import CurveKeyPair, decode_hex_curve_key
from broker.wire.codec import MESSAGE_BYTES_MAX

FRAME_BYTES_MAX = MESSAGE_BYTES_MAX + 1024
"""Larger frames close the connection. The margin lets a slightly oversized body get an error."""

REQUESTS_QUEUED_MAX = 1000
ANSWERS_QUEUED_MAX = 1000
CALLS_QUEUED_MAX = 1000
EVENTS_QUEUED_MAX = 1000
BROKER_LINGER_MS = 100
BACKLOG = 256
LOCAL_BACKLOG = 64
"""The listen backlog.

These connections can still be accepted after `engine.core.fd_guard` has blocked new ones.
"""
SHARED_SOCKET_MODE = 0o660
LOCAL_HANDSHAKE_MS = 5_000
"""A peer that never completes the handshake holds a descriptor. The libzmq default is 30 s."""
RECONNECT_MS = 10
RECONNECT_MS_MAX = 50
"""A killed broker restarts in about 0.15 s, so a longer backoff would add noticeable delay."""

REMOTE_FRAME_BYTES_MAX = 131_072
"""Fits the largest message of a remote worker: one CSR of up to 64 KiB and its envelope."""
REMOTE_QUEUED_MAX = 100
REMOTE_TTL_MS = 3_000
REMOTE_TIMEOUT_MS = 5_000
REMOTE_HANDSHAKE_MS = 3_000
"""Peers that have not authenticated by then are disconnected, to free their descriptors."""
REMOTE_RECONNECT_MS = 100
REMOTE_RECONNECT_MS_MAX = 2_000
KEEPALIVE_EVERY_S = 1
ZAP_ENDPOINT = "inproc://zeromq.zap.01"
"""The fixed endpoint to which libzmq sends authentication requests (ZeroMQ RFC 27)."""
_MORE_FLAGS = zmq.NOBLOCK | zmq.SNDMORE


def send_frames(socket: zmq.Socket[bytes], frames: Sequence[bytes]) -> None:
    """Send a message without blocking. `send_multipart` spends most of its time on enum flags.

    Raises:
        zmq.ZMQError: Nothing was queued.
    """
    for frame in frames[:-1]:
        socket.send(frame, _MORE_FLAGS)
    socket.send(frames[-1], zmq.NOBLOCK)


def bind_request_router[SocketT: "zmq.Socket[Any]"](
    context: zmq.Context[SocketT], path: Path, uids: Collection[int] = ()
) -> SocketT:
    """Bind the broker's ROUTER for ordinary requests. If given, only `uids` may connect."""
    return _bind_router(context, path, uids)


def bind_control_router[SocketT: "zmq.Socket[Any]"](
    context: zmq.Context[SocketT], path: Path, uids: Collection[int] = ()
) -> SocketT:
    """Bind the broker's ROUTER for urgent requests, which must be read first."""
    return _bind_router(context, path, uids)


def bind_event_publisher[SocketT: "zmq.Socket[Any]"](
    context: zmq.Context[SocketT], path: Path, uids: Collection[int] = ()
) -> SocketT:
    """Bind the broker's PUB socket. A slow subscriber loses events and never blocks the broker."""
    socket = context.socket(zmq.PUB)
    socket.setsockopt(zmq.LINGER, 0)
    socket.setsockopt(zmq.SNDHWM, EVENTS_QUEUED_MAX)
    socket.setsockopt(zmq.BACKLOG, LOCAL_BACKLOG)
    socket.setsockopt(zmq.HANDSHAKE_IVL, LOCAL_HANDSHAKE_MS)
    socket.setsockopt(zmq.HEARTBEAT_IVL, 0)
    _bind_ipc_with_uid_filter(socket, path, uids)
    return socket


def connect_dealer[SocketT: "zmq.Socket[Any]"](
    context: zmq.Context[SocketT], path: Path, identity: bytes
) -> SocketT:
    """Connect a client's DEALER socket. `identity` must be unique across all processes."""
    socket = context.socket(zmq.DEALER)
    socket.setsockopt(zmq.IDENTITY, identity)
    socket.setsockopt(zmq.LINGER, 0)
    socket.setsockopt(zmq.IMMEDIATE, 1)
    socket.setsockopt(zmq.SNDHWM, CALLS_QUEUED_MAX)
    socket.setsockopt(zmq.RCVHWM, ANSWERS_QUEUED_MAX)
    _set_client_options(socket)
    socket.connect(format_ipc_endpoint(path))
    return socket


def connect_event_subscriber[SocketT: "zmq.Socket[Any]"](
    context: zmq.Context[SocketT], path: Path, topics: tuple[bytes, ...]
) -> SocketT:
    """Connect a SUB socket that is subscribed to `topics`."""
    socket = context.socket(zmq.SUB)
    socket.setsockopt(zmq.LINGER, 0)
    socket.setsockopt(zmq.RCVHWM, EVENTS_QUEUED_MAX)
    _set_client_options(socket)
    for topic in topics:
        socket.setsockopt(zmq.SUBSCRIBE, topic)
    socket.connect(format_ipc_endpoint(path))
    return socket


def bind_zap_router[SocketT: "zmq.Socket[Any]"](context: zmq.Context[SocketT]) -> SocketT:
    """Bind the context's ZAP authentication socket. Do this before binding the listener."""
    socket = context.socket(zmq.ROUTER)
    socket.setsockopt(zmq.LINGER, 0)
    socket.setsockopt(zmq.ROUTER_MANDATORY, 1)
    socket.setsockopt(zmq.RCVHWM, REQUESTS_QUEUED_MAX)
    socket.setsockopt(zmq.SNDHWM, ANSWERS_QUEUED_MAX)
    socket.bind(ZAP_ENDPOINT)
    return socket


def create_router_for_remote_workers[SocketT: "zmq.Socket[Any]"](
    context: zmq.Context[SocketT], pair: CurveKeyPair, domain: bytes
) -> SocketT:
    """Create the broker's ROUTER for remote workers, without binding it.

    Args:
        context: A dedicated context in which `bind_zap_router` is already bound.
        pair: The broker's key pair.
        domain: The ZAP domain for this socket's authentication requests.
    """
    socket = context.socket(zmq.ROUTER)
    socket.setsockopt(zmq.LINGER, BROKER_LINGER_MS)
    socket.setsockopt(zmq.ROUTER_MANDATORY, 1)
    socket.setsockopt(zmq.ROUTER_HANDOVER, 0)
    socket.setsockopt(zmq.MAXMSGSIZE, REMOTE_FRAME_BYTES_MAX)
    socket.setsockopt(zmq.RCVHWM, 0)
    socket.setsockopt(zmq.SNDHWM, REMOTE_QUEUED_MAX)
    socket.setsockopt(zmq.BACKLOG, BACKLOG)
    socket.setsockopt(zmq.CURVE_SERVER, 1)
    socket.setsockopt(zmq.CURVE_SECRETKEY, pair.secret)
    socket.setsockopt(zmq.ZAP_DOMAIN, domain)
    socket.setsockopt(zmq.ZAP_ENFORCE_DOMAIN, 1)
    socket.setsockopt(zmq.HANDSHAKE_IVL, REMOTE_HANDSHAKE_MS)
    _set_link_timeout(socket, REMOTE_TTL_MS)
    return socket


def create_remote_dealer[SocketT: "zmq.Socket[Any]"](
    context: zmq.Context[SocketT], pair: CurveKeyPair, server_key: str, identity: bytes
) -> SocketT:
    """Create a remote worker's DEALER socket, without connecting it.

    Args:
        context: Any ZeroMQ context.
        pair: The key pair of this machine's workers.
        server_key: The broker's public key, as 64 hexadecimal digits.
        identity: A routing ID that no connection has used before.
    """
    socket = context.socket(zmq.DEALER)
    socket.setsockopt(zmq.IDENTITY, identity)
    socket.setsockopt(zmq.LINGER, 0)
    socket.setsockopt(zmq.IMMEDIATE, 1)
    socket.setsockopt(zmq.SNDHWM, REMOTE_QUEUED_MAX)
    socket.setsockopt(zmq.RCVHWM, REMOTE_QUEUED_MAX)
    socket.setsockopt(zmq.MAXMSGSIZE, FRAME_BYTES_MAX)
    socket.setsockopt(zmq.RECONNECT_IVL, REMOTE_RECONNECT_MS)
    socket.setsockopt(zmq.RECONNECT_IVL_MAX, REMOTE_RECONNECT_MS_MAX)
    socket.setsockopt(zmq.CURVE_SERVERKEY, decode_hex_curve_key(server_key))
    socket.setsockopt(zmq.CURVE_PUBLICKEY, decode_hex_curve_key(pair.public))
    socket.setsockopt(zmq.CURVE_SECRETKEY, pair.secret)
    socket.setsockopt(zmq.CONNECT_TIMEOUT, REMOTE_HANDSHAKE_MS)
    socket.setsockopt(zmq.HANDSHAKE_IVL, REMOTE_HANDSHAKE_MS)
    _set_link_timeout(socket, REMOTE_TIMEOUT_MS)
    return socket


def bind_tcp(socket: zmq.Socket[Any], host: str, port: int) -> int:
    """Bind to an IP address and return the port. Port 0 lets the system choose one.

    Raises:
        zmq.ZMQError: The port is in use, or the address is not local.
    """
    socket.bind(_prepare_tcp_endpoint(socket, host, port))
    bound: Any = socket.getsockopt(zmq.LAST_ENDPOINT)
    return int(bound.rstrip(b"\0").rpartition(b":")[2])


def connect_tcp(socket: zmq.Socket[Any], host: str, port: int) -> None:
    """Start connecting to an IP address."""
    socket.connect(_prepare_tcp_endpoint(socket, host, port))


def _prepare_tcp_endpoint(socket: zmq.Socket[Any], host: str, port: int) -> str:
    # libzmq writes port 0 as `*`. IPv6 addresses need brackets.
    socket.setsockopt(zmq.IPV6, int(":" in host))
    return f"tcp://[{host}]:{port or '*'}" if ":" in host else f"tcp://{host}:{port or '*'}"


def open_socket_event_monitor[SocketT: "zmq.Socket[Any]"](
    context: zmq.Context[SocketT], socket: zmq.Socket[Any], events: zmq.Event
) -> SocketT:
    """Return a socket that receives the connection events of another socket.

    It has no high-water mark, because libzmq's I/O thread would otherwise block while holding a
    lock that closing the monitored socket also needs. The reader must drain it on every iteration.
    """
    address = f"inproc://monitor-{os.urandom(8).hex()}"
    socket.monitor(address, events)
    monitor_socket = context.socket(zmq.PAIR)
    monitor_socket.setsockopt(zmq.LINGER, 0)
    monitor_socket.setsockopt(zmq.RCVHWM, 0)
    monitor_socket.connect(address)
    return monitor_socket


def parse_monitor_event(frames: Sequence[bytes]) -> int:
    """Return the event number of a monitor message.

    This avoids pyzmq's parser, which imports asyncio (2.4 MB). The first frame is a 16-bit event
    and a 32-bit value; see zmq_socket_monitor(3).
    """
    return int.from_bytes(frames[0][:2], sys.byteorder)


def format_ipc_endpoint(path: Path) -> str:
    """Return the ZeroMQ address of a socket file."""
    return f"ipc://{path}"


def _bind_router[SocketT: "zmq.Socket[Any]"](
    context: zmq.Context[SocketT], path: Path, uids: Collection[int]
) -> SocketT:
    socket = context.socket(zmq.ROUTER)
    socket.setsockopt(zmq.LINGER, BROKER_LINGER_MS)
    socket.setsockopt(zmq.ROUTER_MANDATORY, 1)
    socket.setsockopt(zmq.ROUTER_HANDOVER, 0)
    socket.setsockopt(zmq.MAXMSGSIZE, FRAME_BYTES_MAX)
    socket.setsockopt(zmq.RCVHWM, REQUESTS_QUEUED_MAX)
    socket.setsockopt(zmq.SNDHWM, ANSWERS_QUEUED_MAX)
    socket.setsockopt(zmq.BACKLOG, LOCAL_BACKLOG)
    socket.setsockopt(zmq.HANDSHAKE_IVL, LOCAL_HANDSHAKE_MS)
    socket.setsockopt(zmq.HEARTBEAT_IVL, 0)
    _bind_ipc_with_uid_filter(socket, path, uids)
    return socket


def _bind_ipc_with_uid_filter(socket: zmq.Socket[Any], path: Path, uids: Collection[int]) -> None:
    """Bind to a socket file, and have libzmq close connections from users not in `uids`.

    This is defense in depth: the directory's mode already excludes them, but is easily changed.
    """
    for uid in uids:
        socket.setsockopt(zmq.IPC_FILTER_UID, uid)
    socket.bind(format_ipc_endpoint(path))
    if is_group_shared_directory(path.parent):
        # Allow the node's users, who share the group that can enter the directory.
        path.chmod(SHARED_SOCKET_MODE)


def _set_client_options(socket: zmq.Socket[Any]) -> None:
    socket.setsockopt(zmq.MAXMSGSIZE, FRAME_BYTES_MAX)
    socket.setsockopt(zmq.RECONNECT_IVL, RECONNECT_MS)
    socket.setsockopt(zmq.RECONNECT_IVL_MAX, RECONNECT_MS_MAX)
    socket.setsockopt(zmq.HEARTBEAT_IVL, 0)


def _set_link_timeout(socket: zmq.Socket[Any], timeout_ms: int) -> None:
    socket.setsockopt(zmq.HEARTBEAT_IVL, 0)
    socket.setsockopt(zmq.TCP_KEEPALIVE, 1)
    socket.setsockopt(zmq.TCP_KEEPALIVE_IDLE, KEEPALIVE_EVERY_S)
    socket.setsockopt(zmq.TCP_KEEPALIVE_INTVL, KEEPALIVE_EVERY_S)
    # This sets TCP_USER_TIMEOUT, which also replaces the count of keepalive probes; see tcp(7).
    socket.setsockopt(zmq.TCP_MAXRT, timeout_ms)
