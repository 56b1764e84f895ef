"""Loads `membership.json`, which identifies the mesh that this node has joined."""

import functools

from broker.common.errors import MalformedMessageError, NoMeshError
from broker.common.runtime.paths import Paths
from broker.common.sentences import Command
from broker.wire.checksummed_json import verify_checksum
from broker.wire.json_files import decode_json
from broker.wire.node import Membership


def load_membership(paths: Paths) -> Membership | None:
    """Return this node's membership, or None if it has not joined a mesh.

    Raises:
        NoMeshError: The file exists but is damaged.
    """
    try:
        raw = paths.membership.read_bytes()
    except FileNotFoundError:
        return None
    try:
        return _decode(raw)
    except MalformedMessageError as error:
        raise NoMeshError(
            f"{paths.membership} is damaged ({error.detail})",
            hint=t"a running broker restores this file; check its state with "
            t"`{Command('certmesh ps')}`",
        ) from None


@functools.lru_cache(maxsize=1)
def _decode(raw: bytes) -> Membership:
    verify_checksum(raw)
    return decode_json(raw, Membership)
