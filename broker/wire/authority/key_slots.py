"""Messages about key slots (ways to unlock this node's CA key) and their key shares.

A peer slot splits its unlock secret into two shares. One is in this node's credential file. Another
node stores the second and returns it over mutual TLS, but only while this node is a member. Neither
share is useful alone.
"""

from typing import Annotated, Literal

from msgspec import Meta

from broker.wire.api import APIRequest, endpoint
from broker.wire.authority.ca import CAInfoView, OptionalPassphraseText, Passphrase, PassphraseText
from broker.wire.authority.root_key import KitText
from broker.wire.base import Body, RedactedRepr, Reply, Request, with_schema_name
from broker.wire.command_spans import Commands, Marked
from broker.wire.hosts.roster import AuthenticatedPeer
from broker.wire.ids import Count, Hex, Host, Text, TOTPCode
from broker.wire.node import NodeEndpoint

SLOT_TIMEOUT_MS = 45_000
"""Allows for several key derivations and, for a peer slot, a call to the peer."""
SlotKind = Literal["passphrase", "credential", "systemd", "totp", "peer", "recovery"]
UNATTENDED_SLOT_KINDS: frozenset[str] = frozenset({"credential", "systemd", "peer"})
"""Slot kinds that unlock the CA without an operator."""
KEY_SHARE_BYTES = 32
KeyShare = Annotated[bytes, Meta(min_length=KEY_SHARE_BYTES, max_length=KEY_SHARE_BYTES)]


@endpoint(
    "POST /v1/ca/slots",
    "Add a key slot. Requires an existing passphrase, or the recovery kit to add a passphrase.",
    scope="uid",
    schema="AddSlotBody",
    body_types={"passphrase": OptionalPassphraseText, "new": Text},
    timeout_ms=SLOT_TIMEOUT_MS,
    idempotent=False,
)
class AddKeySlot(RedactedRepr, APIRequest["KeySlotChangeReply"], frozen=True, tag="add-slot"):
    """Add a key slot, given an existing passphrase. Key derivation runs in the background.

    `new` is the passphrase to add. For a `peer` slot, `peer` is the member that must consent to
    each unlock. To add a passphrase, the recovery kit `kit` can take the place of `passphrase`.
    """

    slot_kind: SlotKind
    passphrase: Passphrase = b""
    operator: Text = ""
    new: Passphrase = b""
    peer: Text = ""
    kit: KitText = ""


@endpoint(
    "DELETE /v1/ca/slots/{id}",
    "Remove a key slot. The last passphrase slot cannot be removed.",
    scope="uid",
    schema="RemoveSlotBody",
    path={"id": "slot_id"},
    body_types={"passphrase": PassphraseText},
    timeout_ms=SLOT_TIMEOUT_MS,
)
class RemoveKeySlot(RedactedRepr, APIRequest["KeySlotChangeReply"], frozen=True, tag="remove-slot"):
    """Remove a key slot. The last passphrase slot cannot be removed.

    The passphrase authorizes the removal.
    """

    slot_id: Text
    passphrase: Passphrase
    operator: Text = ""


@with_schema_name("SlotAnswer")
class KeySlotChangeReply(RedactedRepr, Reply, frozen=True, tag="slot-answer"):
    """The slot that was added or removed, with any secret that is shown only this once.

    `secret_path` is the new credential file. `totp_uri` and `totp_key` set up an authenticator for
    a TOTP slot. `note` describes what the change does not affect.
    """

    slot_id: Text
    slot_kind: Text
    secret_path: Text = ""
    totp_uri: Text = ""
    totp_key: Text = ""
    note: Text = ""
    note_commands: Commands = None

    marked_note = Marked("note")


@endpoint(
    "POST /v1/ca/unlock-code",
    "Unlock the CA key with a TOTP code.",
    scope="uid",
    schema="UnlockCodeBody",
    body_types={"code": TOTPCode},
)
class UnlockWithTOTP(RedactedRepr, APIRequest[CAInfoView], frozen=True, tag="unlock-by-code"):
    """Unlock the CA with a TOTP code. Codes cannot be reused, and failures are rate-limited."""

    code: Text
    operator: Text = ""


class GetKeyShareTransferPlan(Request, frozen=True, tag="plan-unlock"):
    """Ask the broker whether a CA unlock key share must be sent to, or fetched from, a peer."""


class KeyShareTransferPlan(RedactedRepr, Reply, frozen=True, tag="unlock-plan"):
    """Tells the roster-sync worker which CA unlock key share to transfer next.

    `errand` is `none`, `give` (send the key share `half` of the key slot `slot_id` to `peer`) or
    `ask` (fetch it back).
    """

    errand: Literal["none", "give", "ask"]
    slot_id: Text = ""
    peer: NodeEndpoint | None = None
    half: bytes = b""
    retry_in_ms: Count = 0


class ReportKeyShareTransfer(RedactedRepr, Request, frozen=True, tag="note-half"):
    """Report that a key share was fetched from the peer, or delivered to it (`half` is empty).

    `problem` describes a failure, and is empty on success.
    """

    slot_id: Text
    host: Host
    half: bytes = b""
    problem: Text = ""


@with_schema_name("KeepHalfBody")
class StoreKeyShareBody(RedactedRepr, Body, frozen=True):
    """Body of POST /v1/unlock/keep."""

    slot_id: Text
    half: KeyShare


class StoreKeyShare(StoreKeyShareBody, Request, frozen=True, kw_only=True, tag="keep-half"):
    """Store a key share for a CA key holder, which will need it to unlock its CA key."""

    peer: AuthenticatedPeer


@with_schema_name("GiveHalfBody")
class KeyShareRequestBody(Body, frozen=True):
    """Body of POST /v1/unlock/ask."""

    slot_id: Text


class FetchKeyShare(KeyShareRequestBody, Request, frozen=True, kw_only=True, tag="give-half"):
    """Return a stored key share to the CA key holder that deposited it.

    The request is audited and rate-limited, and is denied once that node is revoked.
    """

    peer: AuthenticatedPeer


@with_schema_name("HalfAnswer")
class KeyShareReply(RedactedRepr, Reply, frozen=True, tag="half-answer"):
    """The key share that this node stored for the caller, who needs it to unlock its CA key."""

    half: KeyShare
    slot_id: Hex
