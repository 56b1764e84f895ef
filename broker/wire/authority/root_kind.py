"""The kinds of root, which differ in what their keys can vouch for."""

from typing import Literal

from broker.wire.base import Body
from broker.wire.ids import Hex, Text, UnixSeconds

RootKind = Literal["private", "policy", "unlimited"]
"""`private` permits all private domains and networks, and the policy at the time of its creation.
`policy` permits only the latter. Both are for TLS only."""


class EarlierRoot(Body, frozen=True):
    """A root that a rollover replaced. Devices that still have it trust its key."""

    name: Text
    pin: Hex
    kind: RootKind
    not_after: UnixSeconds
