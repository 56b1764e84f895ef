"""Messages about guests: devices and clients that hold certificates but run no node."""

from collections.abc import Iterable
from typing import Literal

import msgspec

from broker.wire.api import APIRequest, endpoint
from broker.wire.base import Ack, Body, Reply, Request, with_schema_name
from broker.wire.hosts.enrollment import IssuedCertificateChain
from broker.wire.hosts.roster import AuthenticatedPeer
from broker.wire.ids import DER, Count, Hex, Host, Text, UnixSeconds
from broker.wire.monitoring.problems import Problem
from broker.wire.people.access import Person

GuestUse = Literal["server", "client"]
"""A guest certificate is for a server or a client. With both, a proxy could pose as a member."""

KeyType = Literal["p256", "p384", "rsa2048", "rsa3072", "rsa4096"]
FileFormat = Literal["", "pem", "der", "p7b", "split", "p12"]
"""The `--format` in which a device's certificate is saved, or empty if that is not known."""

MANUAL_ISSUE_METHODS = frozenset({"csr", "made"})
"""Values of `GuestCertificateIssued.way` for certificates that are installed manually."""

PROBE_STATES = (
    "served",
    "unverified",
    "unreachable",
    "stale",
    "untrusted",
    "foreign",
    "revoked",
    "expired",
)
"""The states of a probe target, from best to worst."""
PROBE_PROBLEMS = {
    "stale": "a certificate that was replaced",
    "untrusted": "its certificate in a chain that clients reject",
    "foreign": "a certificate that is not this device's",
    "revoked": "a revoked certificate",
    "expired": "an expired certificate",
}
"""The states that need attention, with what the target serves."""


def is_name_within_domains(name: str, domains: Iterable[str]) -> bool:
    """Return whether a DNS name or wildcard is one of `domains` or a subdomain of one."""
    return any(name == domain or name.endswith(f".{domain}") for domain in domains)


@with_schema_name("GuestLine")
class GuestListEntry(Body, frozen=True):
    """One guest. `not_after` is the earliest expiry among its certificates in use, or null.

    The guest may use `names`, and any name under `below` that it validates with a challenge.
    `owner` is the member that keeps its key and renews it automatically, if any. `renewed_by` is
    `node`, `acme` or `manual`, or empty before the first certificate. `served` is the worst state
    of its probe targets, `unverified` without any, or empty if it needs none.
    """

    guest_id: Hex
    label: Host
    names: tuple[Text, ...]
    use: GuestUse
    lifetime_s: Count
    state: Text
    created_at: UnixSeconds
    not_after: UnixSeconds | None = None
    host: Text = msgspec.field(default="", name="owner")
    below: tuple[Text, ...] = ()
    reason: Text = ""
    renewed_by: Text = ""
    served: Text = ""
    revoked_at: UnixSeconds | None = None


class GuestCertificate(Body, frozen=True):
    """One certificate of a guest; `state` is `active`, `superseded` or `revoked`."""

    serial: Hex
    names: tuple[Text, ...]
    not_before: UnixSeconds
    not_after: UnixSeconds
    state: Text
    way: Text


class ListGuests(Request, frozen=True, tag="list-guests"):
    """List active or revoked guests in label order, starting after the cursor `after`.

    `services_only` and `search` leave guests out of each page, which may then be empty.
    """

    after: Text = ""
    limit: Count = 200
    revoked: bool = False
    services_only: bool = False
    search: Text = ""


class GuestsView(Reply, frozen=True, tag="guests-view"):
    """A page of guests. `next_after` is the cursor of the next page, or empty on the last."""

    guests: tuple[GuestListEntry, ...]
    total: Count
    next_after: Text = ""


@endpoint(
    "GET /v1/guests/{name}",
    "Get a device or service, and its certificates.",
    scope="read",
    path={"name": "label"},
    fixed={"guest_id": ""},
)
class GetGuest(APIRequest["GuestView"], frozen=True, tag="get-guest"):
    """Get one guest, even if it was revoked. `guest_id` selects among the label's holders."""

    label: Host
    guest_id: Hex = ""


class GetLastOwner(Request, frozen=True, tag="get-last-owner"):
    """Get the person who owned a device when it was revoked."""

    guest_id: Hex


class LastOwner(Reply, frozen=True, tag="last-owner"):
    """`person` is empty if the device had no owner."""

    person: Text


@with_schema_name("GuestClient")
class GuestACMEClient(Body, frozen=True):
    """A guest's ACME client, with its source address and the client name that it reported."""

    source: Text
    client: Text
    since: UnixSeconds
    ended: bool = False
    account_id: Hex = ""


class GuestProbe(Body, frozen=True):
    """A port at which the CA checks a guest; `state` is one of `PROBE_STATES`.

    `serial` and `not_after` describe the guest's certificate last seen there. `detail` may quote a
    foreign certificate. `pending` is true while a requested check is unfinished.
    """

    target: Text
    state: Text
    server_name: Text = ""
    serial: Hex = ""
    not_after: UnixSeconds | None = None
    checked_at: UnixSeconds | None = None
    detail: Text = ""
    pending: bool = False


class GuestView(Reply, frozen=True, tag="guest-view"):
    """One guest with its certificates and its ACME clients, newest first.

    `restored_at` is set if the CA was restored, so that certificates may be missing.
    `follows_policy` means that this is a service whose lifetime changes with the policy's.
    `key_type` is that of the newest certificate, such as `p256` or `rsa2048`, and `file_format` is
    the format in which it was saved, if that is known.
    """

    guest: GuestListEntry
    certificates: tuple[GuestCertificate, ...]
    clients: tuple[GuestACMEClient, ...] = ()
    probes: tuple[GuestProbe, ...] = ()
    restored_at: UnixSeconds | None = None
    follows_policy: bool = False
    allows_wildcards: bool = False
    key_type: Text = ""
    file_format: Text = ""


@endpoint(
    "POST /v1/guests/{name}/certificate",
    "Issue a certificate from a CSR, adding the device if needed.",
    scope="invite",
    schema="GuestBody",
    path={"name": "label"},
    body_types={"way": Literal["csr", "made"]},
)
class IssueGuestCertificate(APIRequest["GuestCertificateIssued"], frozen=True, tag="certify-guest"):
    """Issue a certificate for a guest's CSR, adding the device if it does not exist.

    `names` and `use` configure a new guest and must match for an existing one. `way` is `csr` if
    the device generated the key, or `made` if the CLI did. With `own_guests_only`, the request may
    affect only guests that the same operator created.

    A `lifetime_s` of 0 means one year, and `use` defaults to `server`. `file_format` is only
    recorded, so that the next renewal can be advised in the same format.
    """

    label: Host
    csr: DER
    names: tuple[Text, ...] = ()
    use: GuestUse | None = None
    lifetime_s: Count = 0
    way: Text = "csr"
    operator: Text = ""
    own_guests_only: bool = False
    person: Person = ""
    file_format: FileFormat = ""


class CheckGuestIssue(Request, frozen=True, tag="check-certify-guest"):
    """Fail as `request` would, and change nothing."""

    request: IssueGuestCertificate


@with_schema_name("GuestIssued")
class GuestCertificateIssued(Reply, frozen=True, tag="guest-issued"):
    """A certificate issued to a guest. `is_new` is true if this request created the guest.

    `ignored` lists what the CSR requested and the certificate lacks; it is untrusted text.
    `warnings` are the texts of `problems`. `sites` are those that it opens through its owner.
    """

    guest: GuestListEntry
    issued: IssuedCertificateChain
    is_new: bool
    ignored: tuple[Text, ...] = ()
    warnings: tuple[Text, ...] = ()
    problems: tuple[Problem, ...] = ()
    sites: tuple[Text, ...] = ()


class GetGuestCertificateChain(Request, frozen=True, tag="get-guest-chain"):
    """Get a certificate that was issued to a guest earlier."""

    serial: Hex


class GuestCertificateChain(Reply, frozen=True, tag="guest-chain"):
    """A guest's certificate, followed by the CA certificates that it must send with it."""

    label: Host
    chain: tuple[DER, ...]


@endpoint(
    "POST /v1/guests/{name}/names",
    "Add or remove names that a device or service may use. Supports dry_run.",
    scope="admin",
    schema="GuestNamesBody",
    path={"name": "label"},
)
class ChangeGuestNames(APIRequest[GuestView], frozen=True, tag="change-guest"):
    """Add or remove a guest's names. Certificates with a removed name are revoked immediately.

    `below` adds domains whose subdomains the guest may validate. `remove` also accepts such
    domains. `share` allows a service names that one on another host has, and its key holder's.
    """

    label: Host
    add: tuple[Text, ...] = ()
    remove: tuple[Text, ...] = ()
    operator: Text = ""
    below: tuple[Text, ...] = ()
    share: bool = False
    dry_run: bool = False


@endpoint(
    "POST /v1/guests/{name}/probes",
    "Add or remove ports at which the CA checks a device's certificate.",
    scope="admin",
    schema="GuestProbesBody",
    path={"name": "label"},
)
class ChangeGuestProbes(APIRequest[GuestView], frozen=True, tag="change-guest-probes"):
    """Add or remove the ports at which the CA checks which certificate a guest serves.

    Targets have the form of `renewal.probe`.
    """

    label: Host
    add: tuple[Text, ...] = ()
    remove: tuple[Text, ...] = ()
    operator: Text = ""


@endpoint(
    "POST /v1/guests/{name}/probes/check",
    "Start checking a device's ports. Poll the device until none is pending.",
    scope="admin",
    path={"name": "label"},
)
class CheckGuestProbes(APIRequest[GuestView], frozen=True, tag="check-guest-probes"):
    """Start checking all of a guest's ports."""

    label: Host


@endpoint(
    "POST /v1/guests/{name}/revoke",
    "Revoke a device or service and all its certificates, or one certificate or ACME account. "
    "Supports dry_run.",
    scope="admin",
    schema="GuestRevokeBody",
    path={"name": "label"},
)
class RevokeGuest(APIRequest[Ack], frozen=True, tag="revoke-guest"):
    """Revoke a guest and all its certificates, or only one certificate or ACME account.

    With `serial`, only that certificate is revoked. With `account` (an ID or a unique prefix), only
    that ACME account and the certificates that it ordered are. With `compromised`, the keys of the
    revoked certificates are never certified again. With `force`, only a holder of this label that
    the CA has lost is revoked. With `guest_id`, only that holder of the label is, and never one
    that has replaced it.
    """

    label: Host
    reason: Text = ""
    operator: Text = ""
    serial: Hex = ""
    account: Hex = ""
    compromised: bool = False
    force: bool = False
    dry_run: bool = False
    guest_id: Hex = ""


@endpoint(
    "POST /v1/guests/{name}/grant",
    "Authorize a host to obtain a certificate for one of its services.",
    scope="admin",
    schema="GrantBody",
    path={"name": "label"},
)
class AuthorizeServiceCertificate(APIRequest[GuestView], frozen=True, tag="grant-service"):
    """Allow a member to hold a certificate with these names for one of its services.

    An empty `host` means the node that receives the request. A `lifetime_s` of 0 keeps the current
    lifetime, which follows the policy until one is given, and again after `follow_policy`. `share`
    allows names that a service on another host has too, and a key holder's own.
    """

    label: Host
    names: tuple[Text, ...] = ()
    use: GuestUse | None = None
    host: Text = ""
    operator: Text = ""
    lifetime_s: Count = 0
    share: bool = False
    follow_policy: bool = False


class ReleaseServiceBody(Body, frozen=True):
    """The names to give up, or none to end the grant. Certificates with those names are revoked.

    `serial` is that of the certificate in use. With `requests_only`, the grant stays, and only the
    service's requests for approval end.
    """

    names: tuple[Text, ...] = ()
    serial: Hex = ""
    requests_only: bool = False
    dry_run: bool = False


class ReleaseService(ReleaseServiceBody, Request, frozen=True, kw_only=True, tag="release-service"):
    """End a member's own grant, or remove `names` from it. Without `peer`, it is this node's."""

    label: Host
    peer: AuthenticatedPeer | None = None


RELEASE_PATH = "/v1/services/{name}/release"
"""The same on the admin API and on the mesh port."""


class ServiceReleased(Reply, frozen=True, tag="service-released"):
    """`changed` is false if the member had no such grant or names.

    With `is_serial_unknown`, the CA has lost the certificate in use, so the CRL does not list it.
    """

    changed: bool
    is_serial_unknown: bool = False


def get_service_name(label: str) -> str:
    """Return what its host calls a service. The label is `SERVICE@HOST` if `SERVICE` was taken."""
    return label.partition("@")[0]


class RenewServiceBody(Body, frozen=True):
    """Body of POST /v1/services/{name}/renew.

    `dns_common_name` asks for the first DNS name as the common name, instead of the label. If
    `unless_names_match` is the serial of a current certificate with exactly the granted names, the
    request fails with `renewal_not_due`.

    If some of `names` are not granted to the service yet, the request asks an operator for them,
    and fails with `approval_pending` until it is approved or with `approval_denied`. `use` is the
    use of a service that does not exist yet.
    """

    csr: DER
    dns_common_name: bool = False
    unless_names_match: Hex = ""
    names: tuple[Text, ...] = ()
    use: GuestUse | None = None


class IssueServiceCertificate(
    RenewServiceBody, Request, frozen=True, kw_only=True, tag="certify-service"
):
    """Issue or renew a member's service certificate. Without `peer`, the member is this node."""

    label: Host
    peer: AuthenticatedPeer | None = None
