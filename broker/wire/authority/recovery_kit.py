"""Messages that replace the recovery kit, and choose whether the root key needs it."""

from broker.wire.api import APIRequest, endpoint
from broker.wire.authority.ca import OptionalPassphraseText, Passphrase
from broker.wire.authority.key_slots import SLOT_TIMEOUT_MS
from broker.wire.authority.root_key import KitText
from broker.wire.base import RedactedRepr, Reply
from broker.wire.command_spans import Commands, Marked
from broker.wire.ids import Text

KIT_ID_LENGTH = 8
REVOCATION_KIND = "kit"
"""A trust bundle lists the public key of each replaced kit under this kind."""


def format_kit_id(recovery_key: str) -> str:
    """Return the short name by which people tell kits apart."""
    return recovery_key[:KIT_ID_LENGTH]


class NewKitReply(RedactedRepr, Reply, frozen=True, tag="new-kit"):
    """A recovery kit that is proposed or in use. Only a proposal has the `secret`.

    `root_key_note` is set if the kit does not open the root key, and says how to repair that.
    """

    kit_id: Text
    slot_id: Text
    secret: Text = ""
    root_key_note: Text = ""
    root_key_note_commands: Commands = None

    marked_root_key_note = Marked("root_key_note")


@endpoint(
    "POST /v1/ca/recovery-kit",
    "Propose a new recovery kit, or switch to a proposed one.",
    scope="uid",
    body_types={"passphrase": OptionalPassphraseText},
    timeout_ms=SLOT_TIMEOUT_MS,
    idempotent=False,
)
class ReplaceKit(RedactedRepr, APIRequest[NewKitReply], frozen=True, tag="replace-kit"):
    """Replace the recovery kit, given a passphrase or the current `kit`.

    Without `new_kit`, nothing changes, and the reply proposes a secret. Save it, and then repeat
    the request with it. Beside a passphrase, `kit` may be any earlier kit that opens the root key.
    """

    passphrase: Passphrase = b""
    kit: KitText = ""
    new_kit: KitText = ""
    operator: Text = ""


class RootKeyAccessReply(Reply, frozen=True, tag="root-key-access"):
    """Whether a passphrase now opens the root key on this host, and whether that is new."""

    opens_with_passphrase: bool
    changed: bool


@endpoint(
    "POST /v1/ca/root-key/passphrase",
    "Add or erase the passphrase's copy of the root key on this host.",
    scope="uid",
    body_types={"passphrase": OptionalPassphraseText},
    timeout_ms=SLOT_TIMEOUT_MS,
    idempotent=False,
)
class SetRootKeyAccess(
    RedactedRepr, APIRequest[RootKeyAccessReply], frozen=True, tag="set-root-key-access"
):
    """Let `passphrase` open the root key here, or `erase` the copies of all passphrases."""

    kit: KitText
    passphrase: Passphrase = b""
    erase: bool = False
    operator: Text = ""
