"""Messages for replicating the journal to standbys and merging entries after a split brain.

A journal page is zlib-compressed msgpack. It includes the journal head at its last entry, signed
with the issuing key, so a standby can verify that a primary of its mesh wrote the page, even via a
relay.
"""

from typing import Annotated, Literal

from msgspec import Meta, field

from broker.wire.base import Body, Reply, Request, with_schema_name
from broker.wire.cluster.signed_statements import SignedJournalHead
from broker.wire.hosts.roster import AuthenticatedPeer
from broker.wire.ids import Count, Hex, Host, Sequence, Term, Text, UnixSeconds
from broker.wire.node import NodeEndpoint
from broker.wire.revocation.reports import RevocationProof

MARKS_MAX = 64
PAGE_BYTES_MAX = 524_288
"""Maximum uncompressed size of the journal entries in one page, so that a page fits in a
message."""

MachineKeyProof = Annotated[bytes, Meta(max_length=64)]
"""A signature over a request, by a key holder's machine key. See `rules.pki.machine_key`."""
PageBytes = Annotated[bytes, Meta(max_length=786_432)]


@with_schema_name("Mark")
class JournalPosition(Body, frozen=True):
    """A journal position: an entry's sequence number and hash.

    Sequence 0 with a hash of 32 zero bytes precedes the first entry.
    """

    sequence: Sequence
    hash: Hex


Locator = Annotated[tuple[JournalPosition, ...], Meta(max_length=MARKS_MAX)]
"""A sample of a standby's journal positions, used to find where two journals diverge.

It is ordered newest first, gets increasingly sparse, and ends at the start of the journal.
"""


class ReplicatedJournalEntry(Body, frozen=True):
    """A journal entry as sent to a standby.

    Its hash and previous hash are computed from the page.
    """

    term: Term
    at: UnixSeconds
    node: Host
    incarnation: Hex
    actor: Text
    event: Text
    payload: bytes


class JournalPage(Body, frozen=True):
    """The journal entries that follow the position `after`, oldest first.

    `head` is the signed position of the last entry, or of `after` if there are none. `behind` is
    the number of entries that remain.
    """

    after: JournalPosition
    lines: tuple[ReplicatedJournalEntry, ...]
    head: SignedJournalHead
    behind: Count


@with_schema_name("ReplicaBody")
class JournalLongPollBody(Body, frozen=True):
    """Body of POST /v1/replica/events: a standby's long poll for new journal entries.

    It waits up to `wait_ms`.
    """

    locator: Locator
    wait_ms: Annotated[int, Meta(ge=0, le=60_000)] = 0


class ReadJournal(JournalLongPollBody, Request, frozen=True, kw_only=True, tag="read-journal"):
    """A standby's request for new journal entries.

    `locator` holds positions in the standby's own journal, and so acknowledges the entries that it
    has on disk.
    """

    peer: AuthenticatedPeer


@with_schema_name("JournalAnswer")
class JournalPageReply(Reply, frozen=True, tag="journal-answer"):
    """A journal page as zlib-compressed msgpack."""

    page: PageBytes


class GetRosterSyncPlan(Request, frozen=True, tag="plan-sync"):
    """Get the roster-sync worker's next task."""


class RosterSyncPlan(Reply, frozen=True, tag="sync-plan"):
    """The roster-sync worker's next task, and the node to contact.

    `errand` is `none`; `bundle` (a member fetches the trust bundle); `accept` (a nominated node
    fetches the CA key, encrypted to `public_key`); `follow` (a standby fetches the rows after
    `locator`); `return` (a standby sends its `orphans` to the primary); or `collect` (a restored
    node polls the members; see `GetRestorePollPlan`). `pin` identifies the CA whose key a standby
    lacks, and is empty for a nominated node. `proof` is this key holder's signature for the task,
    to be forwarded, and `holder_key` is the matching public key. `report` is a proof of revocations
    to send to `source` first. `retry_report` says that proofs remain, to be sent shortly.
    """

    errand: Literal["none", "bundle", "accept", "follow", "return", "collect"]
    source: NodeEndpoint | None = None
    locator: Locator = ()
    public_key: bytes = b""
    orphans: PageBytes = b""
    reason: Text = ""
    pin: Hex = ""
    proof: MachineKeyProof = b""
    holder_key: Hex = ""
    report: RevocationProof | None = None
    retry_report: bool = False


class InstallJournalPage(Request, frozen=True, tag="install-page"):
    """Verify and append a page of journal entries fetched from `source`.

    If the local journal has diverged, its extra entries are set aside for a split-brain merge.
    `asked_after` is the hash of the local position from which the page was requested. If the
    journal has changed since, the page is stale and is dropped.
    """

    source: Host
    page: PageBytes
    asked_after: Hex


class JournalPageApplied(Reply, frozen=True, tag="page-installed"):
    """The journal position after installing a page from the primary.

    `orphaned` counts local entries that the primary lacks, which were set aside for a split-brain
    merge.
    """

    sequence: Sequence
    behind: Count
    rows: Count
    orphaned: Count = 0


class UnreplicatedJournalEntry(Body, frozen=True):
    """An unreplicated journal entry of a former primary, with its position in that journal."""

    sequence: Sequence
    hash: Hex
    line: ReplicatedJournalEntry


class UnreplicatedEntryBatch(Body, frozen=True):
    """A page of a former primary's unreplicated entries for a split-brain merge, oldest first."""

    lines: tuple[UnreplicatedJournalEntry, ...]


@with_schema_name("AdoptBody")
class MergeUnreplicatedEntriesBody(Body, frozen=True):
    """Body of POST /v1/replica/adopt: unreplicated journal entries and the sender's signature.

    `page` is zlib-compressed msgpack.
    """

    page: PageBytes
    proof: MachineKeyProof = b""


class MergeUnreplicatedEntries(
    MergeUnreplicatedEntriesBody, Request, frozen=True, kw_only=True, tag="adopt-rows"
):
    """Merge the journal entries that a former primary wrote during a split brain.

    That node, now a standby, sends this request to the current primary.
    """

    peer: AuthenticatedPeer


@with_schema_name("AdoptAnswer")
class MergeUnreplicatedEntriesReply(Reply, frozen=True, tag="adopt-answer"):
    """The result of merging a former primary's unreplicated journal entries.

    `conflicts` counts the entries that the merge rules resolved and listed for review.
    """

    adopted: Count
    known: Count
    conflicts: Count


class MarkEntriesMerged(Request, frozen=True, tag="note-adopted"):
    """Record that the primary merged this page of unreplicated entries, so it is not sent again."""

    page: PageBytes


@with_schema_name("AcceptBody")
class FetchCAKeyBody(Body, frozen=True):
    """Body of POST /v1/standby/accept, with a single-use HPKE public key (raw X25519).

    `pin` selects the next CA's key, and is empty for the active CA's. A standby authenticates with
    `proof`. A nominated node registers its machine key in `holder_key`.
    """

    public_key: Annotated[bytes, Meta(min_length=32, max_length=32)]
    pin: Hex = ""
    proof: MachineKeyProof = b""
    holder_key: Hex = ""


class FetchCAKey(FetchCAKeyBody, Request, frozen=True, kw_only=True, tag="accept-key"):
    """A nominated node requests the issuing key, or a standby requests the next CA's key."""

    peer: AuthenticatedPeer


@with_schema_name("KeyPackage")
class EncryptedCAKeyPackage(Reply, frozen=True, tag="key-package"):
    """Key material, encrypted to the requester's single-use key and bound to both certificates."""

    sealed: Annotated[bytes, Meta(max_length=65_536)]
    term: Term
    giver: Hex
    """The fingerprint of the primary's certificate, which the encryption is bound to."""
    expired_serials: Annotated[dict[Hex, Count], Meta(max_length=4_000)] = field(
        default_factory=dict
    )
    """Revoked serials that have expired, so that the standby never takes them for lost ones."""


class InstallCAKey(Request, frozen=True, tag="install-key"):
    """Decrypt and verify the CA key fetched from `source`, and store it under local key slots."""

    source: Host
    package: EncryptedCAKeyPackage


class ReportStandbyReady(Request, frozen=True, tag="report-ready"):
    """A nominated standby reports that it verified and stored the CA key.

    It is sent as POST /v1/standby/ready.
    """

    peer: AuthenticatedPeer
