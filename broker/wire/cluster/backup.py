"""Messages about backups, which are encrypted files that only the recovery kit can open."""

from typing import Annotated, Literal

from msgspec import Meta

from broker.common.sentences import Command, Sentence, Wording
from broker.wire.api import APIRequest, endpoint
from broker.wire.base import Body, RedactedRepr, Reply, Request, with_schema_name
from broker.wire.hosts.enrollment import PublicMeshInfoReply
from broker.wire.hosts.replacement import ReplacementStep, ServiceSteps
from broker.wire.ids import Count, Hex, Host, Sequence, Term, Text, UnixSeconds
from broker.wire.node import NodeEndpoint

BackupOrigin = Literal["secret", "fingerprint", "unknown"]
FILE_MAGIC = b"certmesh backup\x00"
"""The first and last bytes of a backup file."""
CREATE_TIMEOUT_MS = 600_000
"""Time to copy, encrypt, read back and verify a journal of a million rows."""
LIST_TIMEOUT_MS = 30_000
AUDIT_EXPORT_FILE = "audit.ndjson"
"""The file to which `ca destroy` exports the audit log, one line per row."""
REPLACED_CA_PROBLEM = (
    "the backup is of a CA that has been replaced; every host would have to join again"
)
MID_ROLLOVER_PROBLEM = Sentence(
    t"the CA was replaced after this backup; after restoring it, run: "
    t"{Command('certmesh ca rollover finish')}"
)


def describe_rollover_effect(pin: Hex, next_pin: Hex, current_pin: Hex) -> Wording:
    """Describe how a CA rollover affects a backup, or return "" if its CA is still active.

    Args:
        pin: The pin of the CA in the backup.
        next_pin: The pin of the next CA, if the backup was made during a rollover.
        current_pin: The pin of the running mesh.
    """
    if pin == current_pin:
        return ""
    return MID_ROLLOVER_PROBLEM if next_pin == current_pin else REPLACED_CA_PROBLEM


@with_schema_name("BackupLine")
class BackupListEntry(Body, frozen=True):
    """One backup file. `problem` says why it cannot be restored, and is empty if it can.

    `kit_id` names the recovery kit that opens it. `is_copy` marks one that a member keeps.
    """

    name: Text
    path: Text
    size_bytes: Count
    created_at: UnixSeconds
    term: Term
    sequence: Sequence
    digest: Hex
    problem: Text = ""
    kit_id: Text = ""
    is_copy: bool = False


@endpoint(
    "POST /v1/backups",
    "Create a backup and respond once it has been verified.",
    scope="uid",
    schema="BackupBody",
    timeout_ms=CREATE_TIMEOUT_MS,
    idempotent=False,
)
class TakeBackup(APIRequest["BackupView"], frozen=True, tag="take-backup"):
    """Create a backup now. The reply is sent once the file is verified and durable.

    An empty `path` means the configured backup directory.
    """

    operator: Text = ""
    path: Text = ""


class BackupView(Reply, frozen=True, tag="backup-view"):
    """The backup that was written and verified."""

    backup: BackupListEntry
    removed: tuple[Text, ...] = ()


@endpoint(
    "GET /v1/backups",
    "List this host's backups and kept copies, newest first.",
    scope="uid",
    timeout_ms=LIST_TIMEOUT_MS,
)
class ListBackups(APIRequest["BackupListView"], frozen=True, tag="list-backups"):
    """List the backups in the configured directory."""


@with_schema_name("BackupsView")
class BackupListView(Reply, frozen=True, tag="backups-view"):
    """The backups, newest first. `next_at` is the next scheduled backup, or null if disabled.

    `kit_id` names the current recovery kit.
    """

    backups: tuple[BackupListEntry, ...]
    directory: Text
    every_s: Count
    next_at: UnixSeconds | None
    kit_id: Text = ""


class RestoreParams(RedactedRepr, Body, frozen=True):
    """JSON input of `python -m broker restore SETTINGS FILE`, on standard input.

    `kit` is the recovery secret or the full text of the recovery kit. `verify_only` checks the
    backup without changing anything; `kit` may then be empty, which limits the checks.
    `new_passphrase` is added as an unlock method. `unsigned` accepts a backup made while the CA was
    locked. `pin` is a CA fingerprint to accept besides the one on the kit. `rehearse` restores a
    node that only shows the backup's records.
    """

    kit: str
    verify_only: bool = False
    new_passphrase: str = ""
    unsigned: bool = False
    pin: Hex = ""
    rehearse: bool = False


class RestoreResult(Body, frozen=True):
    """JSON output of `python -m broker restore`.

    `opened` is false if no kit was given, in which case `rows` and `members` are unknown. `unlocks`
    is true if the CA will unlock automatically. `settings` is the backed-up node's settings file.
    `next_pin` is the pin of the next CA if a rollover was in progress. `has_root_key` is null
    unless the backup was opened. `origin` is what proves that the CA is the kit owner's.

    `replacement` lists, in order, the commands that give the new machine what the old one had.
    `services` repeats those for the host's services, which a restore revokes, and `steps` the rest.
    """

    mesh_id: Hex
    mesh_name: Text
    host: Host
    pin: Hex
    term: Term
    sequence: Sequence
    created_at: UnixSeconds
    rows: Count
    members: Count
    verify_only: bool = False
    opened: bool = True
    signed: bool = True
    unlocks: bool = False
    settings: str = ""
    next_pin: Hex = ""
    has_root_key: bool | None = None
    services: tuple[ServiceSteps, ...] = ()
    kit_id: Text = ""
    steps: tuple[str, ...] = ()
    origin: BackupOrigin = "unknown"
    replacement: tuple[ReplacementStep, ...] = ()


class DestroyParams(Body, frozen=True):
    """JSON input of `python -m broker destroy SETTINGS`, on standard input."""

    mesh_name: Text
    operator: Text


class DestroyResult(Body, frozen=True):
    """JSON output of `python -m broker destroy`. `kept` is where the audit log was saved."""

    mesh_id: Hex
    mesh_name: Text
    kept: Text
    rows: Count


class GetRestorePollPlan(Request, frozen=True, tag="plan-collect"):
    """Ask which members to query for their trust bundle after a restore from backup.

    Their bundles may contain revocations that are newer than the backup.
    """


class PostRestoreMemberToQuery(Body, frozen=True):
    """A host whose trust bundle is fetched.

    `member_id` marks a replaced machine or its successor, which share a name. It must present a
    certificate with that ID, even an expired one, and it is offered this node's bundle.
    `server_id` requires the same of a host's certificate, and offers nothing.
    """

    host: Host
    addresses: tuple[Text, ...]
    enroll_port: Count
    server_name: Host
    member_id: Hex = ""
    server_id: Hex = ""


class PostRestoreBundleQueryPlan(Reply, frozen=True, tag="collect-plan"):
    """The members to query for their latest trust bundle after a restore from backup.

    The list is empty if no bundle remains to be fetched. `offer` is this node's signed bundle.
    Nothing waits for a round that `is_routine`, so other work may cut it short. If it
    `expects_silence`, a host that does not answer is merely switched off. `inquiries` are asked for
    their public mesh information, which shows whether a CA is still running.
    """

    sources: tuple[PostRestoreMemberToQuery, ...]
    offer: bytes = b""
    is_routine: bool = False
    expects_silence: bool = False
    inquiries: tuple[NodeEndpoint, ...] = ()


class SubmitBundleFetchedAfterRestore(Request, frozen=True, tag="note-collected"):
    """Pass the broker a trust bundle fetched from a member after a restore from backup.

    The broker verifies it. An empty `bundle` means that the member did not respond. `member_id`
    and `address` repeat those of the query.
    """

    host: Host
    bundle: bytes = b""
    member_id: Hex = ""
    address: Text = ""


class ReportInquiryAnswer(Request, frozen=True, tag="note-inquiry"):
    """Pass the broker the answer to one of a plan's `inquiries`, or null if there was none."""

    endpoint: NodeEndpoint
    info: PublicMeshInfoReply | None = None


OFFER_BYTES_MAX = 96_000
"""Anyone can offer a bundle, so this is small. It has room for about 1,500 revocations."""
OfferedBundle = Annotated[bytes, Meta(max_length=OFFER_BYTES_MAX)]


class BundleOfferBody(Body, frozen=True):
    """Body of POST /v1/bundle: a signed trust bundle (msgpack) of this CA."""

    bundle: OfferedBundle


class OfferTrustBundle(BundleOfferBody, Request, frozen=True, kw_only=True, tag="offer-bundle"):
    """Exchange bundles between a restored CA and the machine that it replaced."""

    source: Text
