"""Grants that authorize the CURVE key of a remote renewal worker. Sans-IO."""

from collections.abc import Callable

import msgspec


class RemoteWorkerGrant(msgspec.Struct, frozen=True):
    """Authorizes a remote renewal worker's CURVE key to act for one member.

    `public_key` is 64 hexadecimal digits.
    """

    grant_id: str
    host: str
    member_id: str
    public_key: str


GrantLookup = Callable[[str], RemoteWorkerGrant | None]
"""Looks up the active grant for a public key (64 hexadecimal digits).

Returns None for unknown keys and for grants that are no longer active. It is called for every
message, so it must be fast and must reflect the latest commit.
"""


def null_worker_grant_lookup(_public_key: str) -> RemoteWorkerGrant | None:
    """A `GrantLookup` that never finds a grant."""
    return None
