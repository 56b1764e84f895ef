"""Journal records about ACME accounts, orders and authorizations."""

from broker.wire.base import JournalRecord
from broker.wire.certificates.challenges import ChallengeKind
from broker.wire.ids import Hex, Text, UnixSeconds


class ACMEAccountBoundToGuest(JournalRecord, frozen=True, tag="acme.account_bound"):
    """An ACME account was bound to a guest, and may order that guest's names.

    `guest_id` is empty while approval is pending. `account_id` is the thumbprint of the account's
    first key, `key` the thumbprint of its current key, and `jwk` that key. `approval_id` is the
    related approval request.
    """

    account_id: Hex
    key: Hex
    jwk: Text
    guest_id: Hex
    source: Text
    client: Text = ""
    approval_id: Hex = ""
    contact: tuple[Text, ...] = ()


class AccountContactChanged(JournalRecord, frozen=True, tag="acme.contact_changed"):
    """An ACME account's contact URLs were replaced."""

    account_id: Hex
    contact: tuple[Text, ...]


class AccountKeyChanged(JournalRecord, frozen=True, tag="acme.key_changed"):
    """An ACME account's key was changed."""

    account_id: Hex
    key: Hex
    jwk: Text


class AccountDeactivated(JournalRecord, frozen=True, tag="acme.account_ended"):
    """An ACME account was permanently deactivated by its owner."""

    account_id: Hex


class OrderPlaced(JournalRecord, frozen=True, tag="acme.ordered"):
    """An ACME account ordered a certificate. `names` are permitted and stored as requested.

    `replaces` is the client's identifier of the previous certificate (RFC 9773, section 5).
    """

    order_id: Hex
    account_id: Hex
    names: tuple[Text, ...]
    expires_at: UnixSeconds
    not_after: UnixSeconds | None = None
    replaces: Text = ""


class NameValidated(JournalRecord, frozen=True, tag="acme.authorized"):
    """A name in an order passed a challenge. `address` is the one contacted, empty for dns-01."""

    order_id: Hex
    name: Text
    challenge: ChallengeKind
    address: Text = ""


class NameValidationFailed(JournalRecord, frozen=True, tag="acme.refused"):
    """The authorization for a name in an order failed permanently.

    `problem` is the ACME error type, or empty if the client deactivated the authorization.
    """

    order_id: Hex
    name: Text
    challenge: Text = ""
    problem: Text = ""
    detail: Text = ""
