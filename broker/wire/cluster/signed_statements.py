"""Role reports of CA key holders, and statements signed with the CA's issuing key.

A signed statement is equally valid whichever node relays it. It does not prove when it was made: a
primary is known to be recently alive only if its heartbeat is newer than one already seen.
"""

from typing import Annotated, Literal

from msgspec import Meta

from broker.wire.base import Body, with_schema_name
from broker.wire.ids import DER, Count, Hex, Host, Role, Sequence, Term, Text, UnixSeconds
from broker.wire.monitoring.sharing import FEATURES_MAX, FeatureReport

GOSSIP_BEATS_MAX = 8
BOOT_BITS = 24
"""The low bits of a leader heartbeat number, which count heartbeats within one broker run.

At one heartbeat per second they last for months.
"""
CLONES_MAX = 8

Statement = Annotated[bytes, Meta(max_length=1024)]
Signature = Annotated[bytes, Meta(max_length=128)]


class PrimaryHeartbeat(Body, frozen=True):
    """A leader heartbeat. `number` increases with each one, even across broker restarts.

    `left` marks the last heartbeat before a planned stop or step-down; `successor` then names the
    standby asked to take over, if any. `lasted_ms` is the signing broker's uptime, which gives the
    interval between two heartbeats of one run and so the age of a delayed one. Older releases omit
    it.
    """

    mesh_id: Hex
    primary: Host
    term: Term
    number: Count
    left: bool = False
    successor: Text = ""
    lasted_ms: Count = 0

    @property
    def boot_count(self) -> int:
        """The boot count of the broker run that signed this heartbeat."""
        return self.number >> BOOT_BITS


@with_schema_name("SignedBeat")
class SignedPrimaryHeartbeat(Body, frozen=True):
    """A msgpack-encoded `PrimaryHeartbeat` and the issuing key's ECDSA signature over it."""

    body: Statement
    signature: Signature


@with_schema_name("Head")
class JournalHeadPosition(Body, frozen=True):
    """The position of a journal's last entry. It only moves forward, in (term, sequence) order."""

    term: Term
    sequence: Sequence
    hash: Hex
    primary: Host
    issued_at: UnixSeconds


class JournalHeadStatement(Body, frozen=True):
    """The journal position that a primary signs as its latest.

    If the mesh has a standby, this is the latest entry that has been replicated.
    """

    mesh_id: Hex
    head: JournalHeadPosition


@with_schema_name("SignedHead")
class SignedJournalHead(Body, frozen=True):
    """A msgpack-encoded `JournalHeadStatement` and the issuing key's ECDSA signature over it."""

    body: Statement
    signature: Signature


class MemberNameStatement(Body, frozen=True):
    """A member's host name according to the primary's journal at (`term`, `sequence`)."""

    mesh_id: Hex
    member_id: Hex
    host: Host
    term: Term
    sequence: Sequence


@with_schema_name("SignedName")
class SignedMemberName(Body, frozen=True):
    """A msgpack-encoded `MemberNameStatement` and the issuing key's ECDSA signature over it."""

    body: Statement
    signature: Signature


class RenewalAuthorization(Body, frozen=True):
    """Authorizes a renewal worker on the machine `agent` to renew `host` until `expires_at`.

    `member_id` identifies `host`, and `agent_id` identifies `agent`. `term` is the signing
    primary's term.
    """

    mesh_id: Hex
    agent: Host
    host: Host
    member_id: Hex
    term: Term
    expires_at: UnixSeconds
    agent_id: Text = ""


@with_schema_name("SignedMandate")
class SignedRenewalAuthorization(Body, frozen=True):
    """A msgpack-encoded `RenewalAuthorization` and the issuing key's ECDSA signature over it."""

    body: Statement
    signature: Signature


@with_schema_name("KeyProof")
class CSROwnershipProof(Body, frozen=True):
    """A member's proof that it created a CSR, signed with the key of its certificate `leaf`.

    It prevents a remote renewal worker from getting a certificate for the worker's own key. See
    `build_rekey_proof_statement` for the signed bytes.
    """

    leaf: DER
    signature: Signature


@with_schema_name("Gossip")
class SignedStatementGossip(Body, frozen=True):
    """A node's latest signed statements, sent with every probe and heartbeat."""

    beats: Annotated[tuple[SignedPrimaryHeartbeat, ...], Meta(max_length=GOSSIP_BEATS_MAX)] = ()
    head: SignedJournalHead | None = None


@with_schema_name("Visit")
class LastMemberContact(Body, frozen=True):
    """How long ago an ordinary member (one without the CA key) last contacted this node.

    If `came` is false, no member has made contact yet, and `ago_ms` is how long this node has been
    waiting for one.
    """

    ago_ms: Count
    came: bool


class TakeoverRules(Body, frozen=True):
    """The `[failover]` settings that decide whether and when a key holder takes over."""

    mode: Literal["automatic", "witnessed", "manual"]
    witnesses: Count
    lone_pair: Literal["caretaker", "wait", "take-over"]
    tick_ms: Count
    grace_ms: Count
    stagger_ms: Count


@with_schema_name("Claim")
class KeyHolderRoleReport(Body, frozen=True):
    """A key holder's report of its own role and journal position, sent over mutual TLS.

    `sequence` and `hash` identify its last journal row, and `version_term` is that row's term. If
    `promotable` is false, it is skipped in the failover order, and `reason` says why. `called`
    means that an operator requested its promotion. `life` changes with each start of its broker.
    `doubled` lists key holders from which it sees two alternating `life` values. `visit` shows
    whether members can reach it, and `features` what it provides; older releases omit both, and
    `rules`. `has_root_key` is whether a passphrase opens the root key there, or null if unknown.
    `hears_others` means that it is in contact with more than one host, and `stopping` that it is
    shutting down. If it is in contact with a copy of itself, `twins` has the addresses of both.
    """

    host: Host
    role: Role
    serving: bool
    term: Term
    highest_term: Term
    version_term: Term
    sequence: Sequence
    hash: Hex
    promotable: bool
    reason: Text = ""
    called: bool = False
    life: Text = ""
    doubled: Annotated[tuple[Host, ...], Meta(max_length=CLONES_MAX)] = ()
    visit: LastMemberContact | None = None
    features: Annotated[tuple[FeatureReport, ...], Meta(max_length=FEATURES_MAX)] | None = None
    rules: TakeoverRules | None = None
    has_root_key: bool | None = None
    hears_others: bool = False
    stopping: bool = False
    twins: Annotated[tuple[Text, ...], Meta(max_length=CLONES_MAX)] = ()
