"""The sites' lists as the trust bundle carries them, and what a host's check does with them.

Anyone can download the bundle, so it names nobody. See `broker.common.sealed_lists`. The entries
are encoded as arrays, because their field names would take a third of the space.
"""

from typing import Annotated

from msgspec import Meta

from broker.wire import ids
from broker.wire.base import Body, Reply, Request

SITE_PREFIX = "site:"
"""Marks the name of a service in the check's URL. No holder's name can start with it."""
ASKED_MAX = 100
LABEL_LENGTH_MAX = 63
URL_LABELS_MAX = 100
URL_LABEL_LENGTH_MAX = 260
"""A DNS name after `member:`."""
REPORT_BYTES_MAX = (
    3 * ASKED_MAX * (LABEL_LENGTH_MAX + 3) + URL_LABELS_MAX * (URL_LABEL_LENGTH_MAX + 3) + 256
)
Services = Annotated[
    tuple[Annotated[str, Meta(max_length=LABEL_LENGTH_MAX)], ...], Meta(max_length=ASKED_MAX)
]


class SealedHolder(Body, frozen=True, array_like=True):
    """A hash of a holder ID, and its visitor's name, encrypted under that ID."""

    digest: bytes
    name: bytes


class SealedVisitor(Body, frozen=True, array_like=True):
    """A person or a machine that is on a list."""

    holders: tuple[SealedHolder, ...]
    is_machine: bool = False


class SealedGrant(Body, frozen=True, array_like=True):
    """An entry on a list. `visitor` is an index into `SealedLists.visitors`."""

    grant_id: bytes
    visitor: ids.Count


class SealedSite(Body, frozen=True, array_like=True):
    """A list. `digest` is a hash of its host's ID and its name, and `service` one of its ID."""

    digest: bytes
    service: bytes
    grants: tuple[SealedGrant, ...]


class SealedLists(Body, frozen=True):
    """The lists of all sites. People come before machines."""

    sites: tuple[SealedSite, ...] = ()
    visitors: tuple[SealedVisitor, ...] = ()


class SiteChecks(Body, frozen=True, omit_defaults=True):
    """The trust bundle whose lists a check applies, and the sites that proxies have asked about.

    At the services in `closing`, the connections of removed holders are still being closed. At
    those in `unclosable`, certmesh cannot end open connections. `labels` are the holders that
    recent checks have named in their URLs.
    """

    term: ids.Term
    bundle_sequence: ids.Sequence
    asked: Services = ()
    closing: Services = ()
    unclosable: Services = ()
    labels: Annotated[
        tuple[Annotated[str, Meta(max_length=URL_LABEL_LENGTH_MAX)], ...],
        Meta(max_length=URL_LABELS_MAX),
    ] = ()


class GetSiteLists(Request, frozen=True, tag="get-site-lists"):
    """Get the lists in this node's trust bundle, without anything that it knows to be withdrawn."""


class SiteListsReply(Reply, frozen=True, tag="site-lists"):
    """The lists, this node's ID and name, and the version of the bundle that they come from."""

    lists: SealedLists = SealedLists()
    member_id: ids.Hex = ""
    term: ids.Term = 0
    bundle_sequence: ids.Sequence = 0
    host: ids.Text = ""
