"""The `.local` names that a host announces for its services by mDNS."""

from typing import Annotated, Literal

from msgspec import Meta

from broker.wire import ids
from broker.wire.base import Body, Reply, Request
from broker.wire.hostname import is_dns_name

SUFFIX = ".local"
NAMES_MAX = 128
"""Limit on the names that one host announces."""
NameState = Literal["probing", "announced", "taken"]


class AnnouncedName(Body, frozen=True, omit_defaults=True):
    """What a host's announcer has observed about one name of a service.

    `address` is the one that it answers with, or if the name is `taken`, the other machine's.
    `is_stranger` means that the other machine's answer is not that of a certmesh host. `is_yielded`
    means that the name was already taken when an operator added it, so the host never claims it.
    """

    service: ids.Host
    name: ids.Host
    state: NameState
    address: Annotated[str, Meta(max_length=45, pattern=r"^[0-9a-f.:]*\Z")] = ""
    is_stranger: bool = False
    is_yielded: bool = False


AnnouncedNames = Annotated[tuple[AnnouncedName, ...], Meta(max_length=NAMES_MAX)]


class ReportLocalNames(Request, frozen=True, tag="report-local-names"):
    """Report the state of every name that this host is to announce."""

    names: AnnouncedNames = ()


class AnnouncePermission(Reply, frozen=True, tag="announce-permission"):
    """Whether the announcer must give up its names, as a revoked host or a held copy does."""

    is_revoked: bool = False
    is_held: bool = False


def is_announceable(name: str) -> bool:
    """Return whether a name is one label and `.local`. Most resolvers refuse any other."""
    return name.endswith(SUFFIX) and name.count(".") == 1 and is_dns_name(name)
