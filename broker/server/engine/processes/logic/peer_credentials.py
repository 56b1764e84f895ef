"""Restrict which Unix user may register as which service.

The kernel reports the peer of a local socket at connect time (SO_PEERCRED), and libzmq attaches it
to every message. Clients cannot forge it. Three rules build on this:

1. Only a service's own user, or root, may register as that service.
2. A registration belongs to one process. Another process that reuses the routing identity is
   unregistered, and its heartbeats are ignored.
3. A worker's PID is the one the kernel reports, because the watchdog kills by PID.

If all processes of a node run as one user, the first rule only excludes other users. That user can
read all of the node's files anyway.
"""

from collections.abc import Mapping

import msgspec

from broker.common.errors import ForbiddenError
from broker.wire.ids import Service
from broker.wire.reasons import Reason

ROOT_UID = 0
_FIELDS = 4
"""Fields in libzmq's peer address, `localhost:UID:GID:PID`."""


class UnixPeerCredentials(msgspec.Struct, frozen=True):
    """A local process. `pid` is 0 if it is not visible in this PID namespace."""

    uid: int
    pid: int


def parse_unix_peer_credentials(address: str) -> UnixPeerCredentials | None:
    """Parse the libzmq `Peer-Address` of a local connection, or return None if it is invalid."""
    parts = address.split(":")
    if len(parts) != _FIELDS or not (parts[1].isdecimal() and parts[3].isdecimal()):
        return None
    return UnixPeerCredentials(int(parts[1]), int(parts[3]))


def make_local_connection_id(identity: bytes, address: str) -> bytes:
    """Return the broker's key for a local connection: peer address plus routing identity.

    The address comes first and contains no slash, so no choice of identity can impersonate another
    process or a remote worker (see `engine.processes.logic.remote.make_remote_connection_id`).
    """
    return b"ipc:" + address.encode() + b"/" + identity


class ServiceUIDAllowlist:
    """The UID that may register as each service. Root may register as any service."""

    def __init__(self, uids: Mapping[Service, int]) -> None:
        self._uids = dict(uids)

    @property
    def allowed_uids(self) -> frozenset[int]:
        """All UIDs that may connect to the broker's sockets."""
        return frozenset({ROOT_UID, *self._uids.values()})

    def authorize_peer(self, service: Service, address: str) -> UnixPeerCredentials:
        """Return the peer after checking that it may register as `service`.

        Raises:
            ForbiddenError: The peer has the wrong UID or no credentials.
        """
        peer = parse_unix_peer_credentials(address)
        if peer is None:
            raise ForbiddenError(
                f"cannot register as {service}: the connection has no peer credentials",
                hint="connect through the Unix socket",
            )
        if peer.uid not in {ROOT_UID, self._uids[service]}:
            raise ForbiddenError(
                f"a process with uid {peer.uid} may not register as {service}",
                hint=f"run it as uid {self._uids[service]}, as set under [users] in certmesh.toml",
                reason=Reason.PROCESS_WRONG_USER,
            )
        return peer
