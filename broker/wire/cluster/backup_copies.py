"""Messages about the copies of the newest backup that ordinary members ("keepers") store."""

from typing import Annotated, Literal

from msgspec import Meta

from broker.wire.api import APIRequest, endpoint
from broker.wire.base import Body, Reply
from broker.wire.ids import Count, Hex, Host, Sequence, Term, Text, UnixSeconds

KEEPERS_MAX = 2
HELD_COPIES_MAX = 4

CopiesMode = Literal["auto", "off", "hosts"]
Digests = Annotated[tuple[Hex, ...], Meta(max_length=HELD_COPIES_MAX)]


class HeldCopy(Body, frozen=True):
    """A backup on a member's disk. `size_bytes` is the file's size; `digest` is its header's."""

    digest: Hex
    created_at: UnixSeconds
    size_bytes: Count
    term: Term
    sequence: Sequence
    head_hash: Hex
    kit_id: Text
    path: Text


class CopyReport(Body, frozen=True):
    """The copies that a member has, and why its last download failed, if it did.

    Every member that can keep copies sends one with each heartbeat, even if it has none.
    """

    held: Annotated[tuple[HeldCopy, ...], Meta(max_length=HELD_COPIES_MAX)] = ()
    failure: Text = ""


class CopyOffer(Body, frozen=True):
    """The primary's instruction to store the copy `digest`, and then delete those in `supersedes`.

    If `digest` is empty, the member is not a keeper, and deletes them at once.
    """

    digest: Hex = ""
    size_bytes: Count = 0
    supersedes: Digests = ()


class CopyHolder(Body, frozen=True):
    """A host that keeps copies or still has one. `copies` is its last report, newest first.

    `is_current` means that it has the newest copy, and that no change is waiting for another.
    `needs_other_kit` means that the CA's current recovery kit does not open its newest copy.
    """

    host: Host
    is_keeper: bool
    is_online: bool
    copies: tuple[HeldCopy, ...] = ()
    is_current: bool = False
    failure: Text = ""
    needs_other_kit: bool = False


class BackupCopies(Body, frozen=True):
    """Who keeps copies of the backup. `note` says why there is no keeper or no fresh copy."""

    mode: CopiesMode
    holders: tuple[CopyHolder, ...] = ()
    note: Text = ""


class BackupCopiesView(Reply, frozen=True, tag="backup-copies-view"):
    """The setting for backup copies, and the hosts that have one."""

    copies: BackupCopies


@endpoint("GET /v1/backups/copies", "Show which hosts keep a copy of the backup.", scope="uid")
class GetBackupCopies(APIRequest[BackupCopiesView], frozen=True, tag="get-backup-copies"):
    """Get the setting for backup copies, and the hosts that have one."""


@endpoint("POST /v1/backups/copies", "Choose which hosts keep a copy of the backup.", scope="uid")
class SetBackupCopies(APIRequest[BackupCopiesView], frozen=True, tag="set-backup-copies"):
    """Choose who keeps copies of the backup. Only the mode `hosts` takes `hosts`."""

    mode: CopiesMode
    hosts: Annotated[tuple[Host, ...], Meta(max_length=KEEPERS_MAX)] = ()
    operator: Text = ""
