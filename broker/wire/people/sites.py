"""Messages about whom a site admits.

A site is a service whose proxy asks the check for `site:SERVICE`. An entry on its list is a person,
`member:HOST` or `device:NAME`. A person means their confirmed client devices, and the sign-in with
exactly their name.
"""

from enum import StrEnum
from typing import Annotated, Literal

from msgspec import Meta

from broker.wire import ids
from broker.wire.api import APIRequest, endpoint
from broker.wire.base import Body, Reply, Request
from broker.wire.hosts.roster import AuthenticatedPeer
from broker.wire.monitoring.problems import Problem

_OWNER_MARK = ".certmesh-list."
DEVICE_PREFIX = "device:"
HOST_PREFIX = "host:"
"""Accepted for `member:`, which is how the check names a host."""
GRANTS_MAX = 2_500
"""Entries on all lists together."""
HOLDERS_MAX = 1_000
"""People, their devices, and machines on all lists together. A person stands for their sign-in."""
SITES_MAX = 200
NAME_BYTES_MAX = 80
"""With these limits, the lists fit in a trust bundle beside full lists of revocations."""
NAMES_MAX = 100
"""Sites or entries in one request."""
Names = Annotated[tuple[ids.Host, ...], Meta(max_length=NAMES_MAX)]

SiteState = Literal["enforced", "lacking", "away", "unchecked", "bypassed"]
"""Whether the site admits only those on its current list.

It is `lacking` if the host is online and should confirm that soon, `away` if the host does not
report or cannot store the list, `unchecked` if the site does not ask for this list, and `bypassed`
if there is a way around it. Older nodes refuse any other value, so a new detail is a `Caveat`.
"""


class Caveat(StrEnum):
    """What a site's state leaves out. A reader must accept others."""

    TESTING = "testing"
    """The host has the list, and has yet to test the site with it."""
    CLOSING = "closing"
    """The host has the list, and is closing the connections of those who were taken off."""
    UNSTORED = "unstored"
    """The host cannot store the list, and returns to an earlier one if it restarts."""
    UNTESTED = "untested"
    """The host could not test the site since the last change, or is too old to say."""
    UNINSPECTED = "uninspected"
    """The host has not looked for other ways to the application."""
    EXPOSED = "exposed"
    """The operator accepts that the application has other ways in."""
    UNCLOSABLE = "unclosable"
    """Connections that are open stay open after a removal."""


class Site(Body, frozen=True):
    """A site and the entries on its list. `site` is `SERVICE@HOST`.

    `caveats` may have `testing`, `closing`, `unstored`, `untested`, `uninspected`, `exposed` and
    `unclosable`.
    """

    site: ids.Text
    service: ids.Text
    host: ids.Text
    names: tuple[ids.Text, ...]
    admitted: tuple[ids.Text, ...]
    state: SiteState
    caveats: tuple[ids.Text, ...] = ()


class Visitor(Body, frozen=True):
    """A person or a machine, the sites that admit it, and with what.

    `unconfirmed` devices open nothing until root or an administrator confirms their owner. Those in
    `uncertified` open the sites once they have a valid certificate.
    """

    name: ids.Text
    sites: tuple[ids.Text, ...] = ()
    devices: tuple[ids.Text, ...] = ()
    unconfirmed: tuple[ids.Text, ...] = ()
    has_sign_in: bool = False
    uncertified: tuple[ids.Text, ...] = ()


@endpoint("GET /v1/sites", "List the sites, and whom each admits.", scope="admin")
class ListSites(APIRequest["SitesView"], frozen=True, tag="list-sites"):
    """List the services that have a list, or whose proxy asks for one."""


class SitesView(Reply, frozen=True, tag="sites-view"):
    """The sites, and everyone who is on a list.

    `ended` has the last lists of the sites that ended with their hosts. They admit nobody.
    """

    sites: tuple[Site, ...] = ()
    visitors: tuple[Visitor, ...] = ()
    ended: tuple[Site, ...] = ()


@endpoint(
    "POST /v1/people/{name}/sites",
    "Put a person or machine on sites, or take them off. Supports dry_run.",
    scope="admin",
    path={"name": "person"},
    strict=True,
)
class ChangeSites(APIRequest["SitesChanged"], frozen=True, tag="change-sites"):
    """Change the sites that admit a person, `member:HOST` or `device:NAME`. Idempotent.

    A site is `SERVICE@HOST`, or `SERVICE` if only one host has such a site. `reuse_name` confirms
    that a person may take over the application's account of an earlier one with that name.
    """

    person: ids.Host
    allow: Names = ()
    disallow: Names = ()
    reuse_name: bool = False
    dry_run: bool = False
    operator: ids.Text = ""


class SitesChanged(Reply, frozen=True, tag="sites-changed"):
    """The visitor afterward. `allowed` and `disallowed` are all the sites that were asked for.

    `inherited` are those of `allowed` that admitted this name until a person's access was ended.
    `remaining` are the entries through which a site of `disallowed` still admits one of the
    visitor's devices.
    """

    visitor: Visitor
    allowed: tuple[ids.Text, ...] = ()
    disallowed: tuple[ids.Text, ...] = ()
    inherited: tuple[ids.Text, ...] = ()
    remaining: tuple["OtherEntry", ...] = ()
    changed: bool = False


class OtherEntry(Body, frozen=True):
    """An entry on a site's list."""

    site: ids.Text
    name: ids.Text


def make_owner_name(service: str, host: str, domain: str) -> str:
    """Return the name of a service that exists only for its list. No visitor ever uses it."""
    return f"{service}.{host}{_OWNER_MARK}{domain}"


def is_owner_name(name: str) -> bool:
    return _OWNER_MARK in name


class StartSiteListBody(Body, frozen=True):
    """The first entries of a service's list. They are ignored if it has a list already.

    A dry run checks the names, also before the service exists, and returns any list that it has.
    `empty` takes everybody off the list instead, and starts none. With `adds_service`, a site whose
    certificate is not from this CA also gets the service that its list belongs to.

    A new list leaves out whoever was taken off a site with this service's name or one of
    `dns_names`, or had their access ended. `take_off` shortens an existing list, and starts none.
    """

    names: Names = ()
    dry_run: bool = False
    empty: bool = False
    adds_service: bool = False
    dns_names: Names = ()
    take_off: Names = ()


class StartSiteList(StartSiteListBody, Request, frozen=True, kw_only=True, tag="start-site-list"):
    """Give a member's own service its first list, or empty it. Without `peer`, this node asks."""

    label: ids.Host
    peer: AuthenticatedPeer | None = None


LIST_PATH = "/v1/services/{name}/list"
"""The same on the admin API and on the mesh port."""


class SiteListStarted(Reply, frozen=True, tag="site-list-started"):
    """Who is on the list afterward. `is_new` is false if the service had a list before.

    `removed` are those whom `empty` or `take_off` took off. The request's names that the list lacks
    afterward are `addable`, `withdrawn` or `gone`, as in a `ListComparison`, or else unknown.
    """

    visitors: tuple[Visitor, ...]
    is_new: bool
    removed: tuple[ids.Text, ...] = ()
    addable: tuple[ids.Text, ...] = ()
    withdrawn: tuple[ids.Text, ...] = ()
    gone: tuple[ids.Text, ...] = ()


COMPARED_SITES_MAX = 100
COMPARED_NAMES_MAX = 500
"""Entries in all the lists of one comparison."""


class WantedList(Body, frozen=True, omit_defaults=True):
    """The entries that a host wants on the list of its service `label`, which need not exist."""

    label: ids.Host
    names: Names = ()
    dns_names: Names = ()


class CompareListsBody(Body, frozen=True):
    """The lists to compare, with at most 500 entries in all."""

    lists: Annotated[tuple[WantedList, ...], Meta(max_length=COMPARED_SITES_MAX)]


class CompareLists(CompareListsBody, Request, frozen=True, kw_only=True, tag="compare-site-lists"):
    """Compare a member's own lists with those that it wants. Without `peer`, this node asks."""

    peer: AuthenticatedPeer | None = None


COMPARE_PATH = "/v1/lists/compare"
"""The same on the admin API and on the mesh port."""


class ListComparison(Body, frozen=True, omit_defaults=True):
    """Whom a list admits, and which of them are `surplus`. With `is_new`, there is no list yet.

    Of the wanted names that it lacks, `withdrawn` were taken off a site of that name or had their
    access ended, `gone` have nothing left to connect with, and the other known ones are `addable`.
    Each of `unknown` has a name as its subject, and the advice as its text.
    """

    is_new: bool = False
    admitted: tuple[ids.Text, ...] = ()
    surplus: tuple[ids.Text, ...] = ()
    addable: tuple[ids.Text, ...] = ()
    withdrawn: tuple[ids.Text, ...] = ()
    gone: tuple[ids.Text, ...] = ()
    unknown: tuple[Problem, ...] = ()


class ListsCompared(Reply, frozen=True, tag="site-lists-compared"):
    """One comparison for each list, in the order of the request."""

    lists: tuple[ListComparison, ...]


LABELS_MAX = 500


class FindHoldersBody(Body, frozen=True):
    """The names in the URL of a check: labels of client certificates, and `member:HOST`."""

    names: Annotated[tuple[ids.Text, ...], Meta(max_length=LABELS_MAX)]


class FindHolders(FindHoldersBody, Request, frozen=True, kw_only=True, tag="find-holders"):
    """Ask which of these names no holder has. Without `peer`, this node asks."""

    peer: AuthenticatedPeer | None = None


FIND_PATH = "/v1/holders/find"
"""The same on the admin API and on the mesh port."""


class HoldersMissing(Reply, frozen=True, tag="holders-missing"):
    """The names that no holder has, each with the devices of a person who has that name."""

    missing: tuple[Visitor, ...]
