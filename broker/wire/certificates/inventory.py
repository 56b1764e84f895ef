"""Messages that list and revoke certificates, whatever their holder."""

from enum import StrEnum
from typing import Literal

from broker.wire.api import APIRequest, endpoint
from broker.wire.base import Body, Reply, Request
from broker.wire.certificates.guests import MANUAL_ISSUE_METHODS
from broker.wire.ids import DER, Count, Hex, Text, UnixSeconds

CertificateStateFilter = Literal["", "active", "superseded", "revoked", "expired"]
"""Only `expired` selects expired certificates. The empty string selects all others."""


class HolderKind(StrEnum):
    """Who holds a certificate. mypy rejects a `match` that misses a kind.

    Messages carry the value as text, because a newer node may know more kinds.
    """

    MEMBER = "member"
    GUEST = "guest"
    SERVICE = "service"
    SSH_HOST = "ssh-host"
    SSH_USER = "ssh-user"
    LOGIN = "login"
    SSH_LOGIN = "ssh-login"
    UNKNOWN = "unknown"


def get_renewal_method(way: str) -> str:
    """Map the way a certificate was requested to `node`, `acme` or `manual`; "" if unknown."""
    if way in MANUAL_ISSUE_METHODS:
        return "manual"
    return "node" if way == "member" else way


class CertificateListEntry(Body, frozen=True):
    """One certificate of this CA.

    `kind` is that of its holder: `member`, `guest`, `service`, `ssh-host`, `ssh-user`, `login`,
    `ssh-login`, or `unknown` if the ledger has no record of its issuance. `method` is how it is
    renewed: `node`, `acme`, `login` or `manual`.
    `state` is `active`, `superseded`, `revoked` or `expired`. For an active SSH host
    certificate, `served` is what its host reports about sshd: `served`, `stale` or `unverified`.
    `deployed` says whether a member or service uses this certificate, and is null if its host has
    not reported that. `holder_id` tells apart holders that have had the same name.
    """

    serial: Hex
    kind: Text
    holder: Text
    names: tuple[Text, ...]
    not_before: UnixSeconds | None
    not_after: UnixSeconds
    method: Text
    state: Text
    revoked_at: UnixSeconds | None = None
    reason: Text = ""
    served: Text = ""
    deployed: bool | None = None
    holder_id: Text = ""


class ListCertificates(Request, frozen=True, tag="list-certificates"):
    """List certificates by expiry, earliest first, starting after the cursor `after`."""

    state: CertificateStateFilter = ""
    holder_kind: Text = ""
    holder: Text = ""
    after: Text = ""
    limit: Count = 200


class CertificatesView(Reply, frozen=True, tag="certificates-view"):
    """A page of certificates. `total` counts all that match. `next_after` is empty on the last."""

    certificates: tuple[CertificateListEntry, ...]
    total: Count
    next_after: Text = ""


@endpoint(
    "POST /v1/certificates/{serial}/revoke",
    "Revoke any certificate of this CA. Supports dry_run.",
    scope="admin",
)
class RevokeCertificate(APIRequest["CertificateRevocation"], frozen=True, tag="revoke-certificate"):
    """Revoke one certificate of this CA, even if the ledger has no record of it.

    With `compromised`, the key is never certified again and its other certificates are revoked too.
    `certificate` (DER) supplies the key and expiry of a certificate that the ledger does not know.
    """

    serial: Text
    reason: Text = ""
    operator: Text = ""
    compromised: bool = False
    certificate: DER = b""
    dry_run: bool = False
    by_token_or_session: bool = False


class CertificateRevocation(Reply, frozen=True, tag="certificate-revocation"):
    """What a revocation covers, or would cover in a dry run.

    `revoked_members` are revoked entirely, because they use one of the certificates. `same_key` are
    the other certificates of a compromised key. `key_holders` are the revoked members that had the
    key of a CA that is still trusted.
    """

    certificate: CertificateListEntry
    revoked_members: tuple[Text, ...] = ()
    same_key: tuple[CertificateListEntry, ...] = ()
    key_holders: tuple[Text, ...] = ()
