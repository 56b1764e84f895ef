"""Decide whether a device stands for its owner on the sites' lists.

It does if root or an administrator set its owner, and has issued or confirmed each of its
certificates. A confirmation names the certificates that it covers, so it covers none that a lesser
token obtains later, or has obtained from another primary.

The CA may also have lost the record of such a certificate. Each is therefore marked, and the lists
name those that count; see `wire.certificates.lesser_serials`.
"""

from broker.common import sealed_lists
from broker.common.errors import ConflictError
from broker.common.sentences import Command
from broker.server.ledger.features.owners import AuthoredRecord
from broker.server.ledger.ledger import Ledger
from broker.wire.journal.facts import GuestCertificateIssued, OwnerSet
from broker.wire.people.operator_names import GRANT_OPERATOR_SUFFIX, TOKEN_OPERATOR_PREFIX

CONFIRMED_MAX = 1_000


def is_confirmed(ledger: Ledger, guest_id: str) -> bool:
    record = ledger.find_authored_owner(guest_id)
    if record is None or not record.fact.person or not _is_by_admin(ledger, record):
        return False
    return set(_list_lesser_serials(ledger, guest_id)) <= set(record.fact.confirmed_serials)


def is_client(ledger: Ledger, credential_id: str) -> bool:
    """Return whether this is a client device, which alone can open its owner's sites."""
    guest = ledger.get_guest(credential_id)
    return guest is not None and guest.use == "client"


def list_serials_to_confirm(ledger: Ledger, guest_id: str, label: str) -> tuple[str, ...]:
    serials = _list_lesser_serials(ledger, guest_id) if is_client(ledger, guest_id) else []
    if len(serials) > CONFIRMED_MAX:
        raise ConflictError(
            f"{label} has more than {CONFIRMED_MAX:,} certificates to confirm",
            hint=t"revoke it, and add it again: {Command(f'certmesh device revoke {label}')}",
        )
    return tuple(serials)


def list_marked_ids(ledger: Ledger, holder_id: str, *, before: int | None = None) -> list[str]:
    """Return the lists' IDs for a holder's marked certificates, newest first.

    `before` is a row of the journal. Later certificates are left out.
    """
    ids = [
        sealed_lists.get_listed_id(holder_id, int(one.fact.serial, 16))
        for one in reversed(ledger.list_authored_certificates(holder_id))
        if before is None or one.sequence < before
    ]
    return [one for one in ids if one != holder_id]


def _list_lesser_serials(ledger: Ledger, guest_id: str) -> list[str]:
    records = ledger.list_authored_certificates(guest_id)
    return [one.fact.serial for one in records if not _is_by_admin(ledger, one)]


def _is_by_admin(
    ledger: Ledger, record: AuthoredRecord[OwnerSet] | AuthoredRecord[GuestCertificateIssued]
) -> bool:
    """Return whether root or an administrator wrote a record.

    An older release recorded only the actor's name. Names are reused, so every token or dashboard
    grant that had this name until then must have had the scope `admin`.
    """
    if record.fact.by_admin is not None:
        return record.fact.by_admin
    if record.actor.startswith(TOKEN_OPERATOR_PREFIX):
        name = record.actor.removeprefix(TOKEN_OPERATOR_PREFIX)
        held = ledger.list_scopes_of_tokens(name, before=record.sequence)
    elif record.actor.endswith(GRANT_OPERATOR_SUFFIX):
        name = record.actor.removesuffix(GRANT_OPERATOR_SUFFIX)
        held = ledger.list_scopes_of_dashboard_grants(name, before=record.sequence)
    else:
        return True  # a local account, or the browser session that it opened
    return bool(held) and all("admin" in scopes for scopes in held)
