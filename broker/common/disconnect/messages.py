"""What a node and the unit exchange: one JSON value each way, which ends with the stream."""

import re
from typing import Annotated

import msgspec

from broker.common.proxy.site_records import SiteRecord
from broker.wire.revocation.checks import UPGRADE_HEADER
from broker.wire.revocation.site_lists import ASKED_MAX, LABEL_LENGTH_MAX

TARGETS_MAX = 30_000
MESSAGE_BYTES_MAX = 16 << 20
CLIENT = re.compile(r"([0-9a-fA-F:.]{2,45})(?:%[\w.-]{1,15})? ([0-9]{1,5})", re.ASCII)
"""The value of `CLIENT_HEADER`."""


class Target(msgspec.Struct, frozen=True, array_like=True):
    """A client's connection to a service's site.

    `inodes` are those that an earlier reply gave for it. With them, the target does not match a
    later connection from the same address and port.
    """

    service: Annotated[str, msgspec.Meta(max_length=LABEL_LENGTH_MAX)]
    client: Annotated[str, msgspec.Meta(max_length=70)]
    inodes: tuple[int, ...] = ()
    should_close: bool = False


class Request(msgspec.Struct, frozen=True):
    """`unknown` has the sockets that may be a site's without being a target, or None for all."""

    targets: Annotated[tuple[Target, ...], msgspec.Meta(max_length=TARGETS_MAX)]
    unknown: Annotated[dict[str, tuple[int, ...] | None], msgspec.Meta(max_length=ASKED_MAX)] = {}


class Reply(msgspec.Struct, frozen=True):
    """The inodes of each client that is still connected, and why a service was not handled.

    `unknown` has those of the request's that are still open.
    """

    connected: dict[str, tuple[int, ...]] = {}
    failures: dict[str, str] = {}
    unknown: dict[str, tuple[int, ...]] = {}


def names_clients(site: SiteRecord) -> bool:
    """Return whether a site has a guard that tells the check which connection it asks about.

    Other guards may pass on whatever a client has put in that header.
    """
    return UPGRADE_HEADER in site.text or bool(site.trial and UPGRADE_HEADER in site.trial.text)
