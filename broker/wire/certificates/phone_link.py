"""The link that takes a certificate to a phone. Only the console knows about links."""

from broker.wire.base import Body, Message, RedactedRepr
from broker.wire.certificates.guests import GuestUse, KeyType
from broker.wire.command_spans import Commands, Marked
from broker.wire.ids import Count, Hex, Host, Text, UnixSeconds
from broker.wire.monitoring.problems import Problem
from broker.wire.people.access import Person

LINKS_PATH = "/v1/links"
LINK_TTL_S = 600


class CreatePhoneLinkBody(Body, frozen=True):
    """Body of POST /v1/links. A new device is a client, unless `use` says otherwise.

    Without `key_type`, a device keeps that of its last certificate. With `is_new_only`, a device
    that has a certificate is refused instead of renewed. With `is_root_optional`, the page offers
    the root as an optional last step, as it does anyway if all sites are publicly trusted.
    """

    label: Host
    person: Person = ""
    names: tuple[Text, ...] = ()
    use: GuestUse | None = None
    lifetime_s: Count = 0
    key_type: KeyType | None = None
    is_new_only: bool = False
    is_root_optional: bool = False


class LinkedRoot(Body, frozen=True):
    """The fingerprints of a root on a link's page. Windows shows only SHA-1."""

    sha256: Hex
    sha1: Hex


class PhoneLink(RedactedRepr, Message, frozen=True, tag="phone-link"):
    """A link, and what has happened to it. `url` and `password` are empty once it has closed.

    `roots` start with the current one. `sent_to` are the first addresses that fetched the file.
    `error` says why the last attempt to fetch it failed. `serial` and `not_after` are set once
    there is a certificate, which for a renewal is at the first fetch. `earlier_until` is the
    expiry of the certificate that the device already had, which stays valid. `problems` and
    `sites` come with the certificate, as in `GuestIssued`. `person` is the owner that the request
    named. `is_revoked` means that the device or this certificate was revoked while the link was
    open, which ends the link.
    """

    link_id: Hex
    label: Host
    url: Text
    password: Text
    roots: tuple[LinkedRoot, ...]
    expires_at: UnixSeconds
    earlier_until: UnixSeconds | None
    sent_to: tuple[Text, ...] = ()
    error: Text = ""
    serial: Hex = ""
    not_after: UnixSeconds | None = None
    problems: tuple[Problem, ...] = ()
    sites: tuple[Text, ...] = ()
    error_commands: Commands = None
    person: Text = ""
    is_revoked: bool = False

    marked_error = Marked("error")
