"""The journal records of the settings that all key holders share."""

from typing import Annotated, Literal

from msgspec import Meta, field

from broker.wire.base import JournalRecord
from broker.wire.cluster.backup_copies import CopiesMode
from broker.wire.ids import Hex, Text

SettingValue = (
    bool
    | Annotated[int, Meta(ge=0, le=2**31)]
    | Annotated[str, Meta(max_length=4096)]
    | Annotated[tuple[Text, ...], Meta(max_length=64)]
)
ReportersMode = Literal["auto", "off"]
TargetKinds = Annotated[tuple[Text, ...], Meta(max_length=16)]


class SettingsShared(JournalRecord, frozen=True, tag="settings.shared"):
    """A feature's settings were set for all key holders. They replace its earlier ones.

    Secret settings are in `ciphertext` instead of `values`, encrypted with the key `key_id`. If
    both are empty, the feature is no longer shared. `resealed` is true if a rollover only
    re-encrypted the same settings.
    """

    feature: Text
    values: dict[str, SettingValue] = field(default_factory=dict)
    key_id: Text = ""
    nonce: bytes = b""
    ciphertext: bytes = b""
    resealed: bool = False


class BackupCopiesSet(JournalRecord, frozen=True, tag="backup.copies_set"):
    """An operator chose who keeps copies of the backup. `choice` is the mode or the host names."""

    mode: CopiesMode
    member_ids: tuple[Hex, ...]
    choice: Text


class ReportersSet(JournalRecord, frozen=True, tag="notify.reporters_set"):
    """An operator chose whether members get the alert targets, to report the CA's failure."""

    mode: ReportersMode


class AlertTargetsLent(JournalRecord, frozen=True, tag="notify.targets_lent"):
    """A member gets these kinds of alert targets from now on, or none.

    `earlier` are kinds that it says it has held, and whose record was lost.
    """

    member_id: Hex
    targets: TargetKinds
    earlier: TargetKinds = ()
