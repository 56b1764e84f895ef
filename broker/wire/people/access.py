"""Messages about who owns a device, an SSH key, an API token or a host."""

from enum import StrEnum
from typing import Annotated

from msgspec import Meta, field

from broker.wire.api import APIRequest, endpoint
from broker.wire.base import Body, Reply, Request
from broker.wire.ids import Count, Host, Text, UnixSeconds
from broker.wire.monitoring.problems import Problem

Person = Annotated[str, Meta(max_length=253)]
"""The name or email address of an owner, or empty for none."""


class AccessKind(StrEnum):
    """What gives access. A dashboard grant is part of a device, and ends with it."""

    DEVICE = "device"
    SSH_USER = "ssh-user"
    TOKEN = "token"
    SIGN_IN = "sign-in"
    SESSION = "session"
    HOST = "host"
    SERVICE = "service"


CREDENTIAL_KINDS = (AccessKind.DEVICE, AccessKind.SSH_USER, AccessKind.TOKEN)
OWNABLE_KINDS = (*CREDENTIAL_KINDS, AccessKind.HOST)
KIND_NOUNS = {
    AccessKind.DEVICE: "device",
    AccessKind.SSH_USER: "SSH user",
    AccessKind.TOKEN: "API token",
    AccessKind.SIGN_IN: "person",
    AccessKind.SESSION: "dashboard session",
    AccessKind.HOST: "host",
    AccessKind.SERVICE: "service",
}
"""The values of `Access.what`, which older clients compare."""


@endpoint("POST /v1/owners", "Set the owner of a device, SSH user, token or host.", scope="admin")
class SetOwner(APIRequest["OwnerChange"], frozen=True, tag="set-owner"):
    """Record whose access this is. An empty `person` removes the owner.

    A client device opens its owner's sites. Setting the same owner again confirms one that a caller
    without the scope `admin` has added or renewed.

    `access_kind` may be null if only one kind has this name, not counting a host. A token can only
    give an owner to a device that has none, and a dashboard session also to such a host.
    """

    access_kind: AccessKind | None
    name: Host
    person: Person
    operator: Text = ""
    by_token_or_session: bool = False
    by_page: bool = False


class OwnerChange(Reply, frozen=True, tag="owner-change"):
    """The owner after the request. `changed` is false if it was the same, and already confirmed.

    `sites` are those that a device opens through its owner.
    """

    access_kind: AccessKind
    name: Text
    person: Person
    changed: bool
    problems: tuple[Problem, ...] = ()
    sites: tuple[Text, ...] = ()


class GetLabelHistory(Request, frozen=True, tag="get-label-history"):
    """Ask whether a device's label has ever belonged to anybody but this person."""

    label: Host
    person: Person


class LabelHistory(Reply, frozen=True, tag="label-history"):
    """A device without an owner counts as another's, and so does an earlier namesake's."""

    has_other_owner: bool


@endpoint(
    "GET /v1/owners", "List who has access, and with what.", scope="admin", fixed={"name": ""}
)
@endpoint("GET /v1/owners/{name}", "Show who owns a device, SSH user or API token.", scope="admin")
class ListOwners(APIRequest["OwnersView"], frozen=True, tag="list-owners"):
    """List client devices, owned servers and hosts, SSH users, tokens, sign-ins and sessions.

    With `name`, list only the recorded owner of each device, SSH user, API token and owned host of
    that name. A standby answers that itself.
    """

    name: Text = ""


class OwnedAccess(Body, frozen=True):
    """Access and its owner, if any. `detail` describes its roles or scopes for display.

    `expires_at` is null if it has no expiry, or if a host renews it.
    """

    kind: AccessKind
    name: Text
    person: Text = ""
    detail: Text = ""
    expires_at: UnixSeconds | None = None


class OwnersView(Reply, frozen=True, tag="owners-view"):
    """Up to 1,000 of `total` entries, ordered by person, with unowned access at the end.

    `display_names` has the people who are not shown as they are stored: each name as it was typed,
    followed by the difference if another person's looks the same. Requests take the stored name.
    `deviceless` own nothing since a device of theirs was revoked in the last 30 days, although
    their access was not ended.
    """

    access: tuple[OwnedAccess, ...]
    total: Count = 0
    display_names: dict[Text, Text] = field(default_factory=dict)
    deviceless: tuple[Text, ...] = ()


class GetDisplayNames(Request, frozen=True, tag="get-display-names"):
    """Ask a key holder how people's names are shown."""


class DisplayNames(Reply, frozen=True, tag="display-names"):
    """`names` is the same as `display_names` in the list of owners."""

    names: dict[Text, Text]
