"""Messages between twins: machines that run as one key holder, from copies of one disk."""

from typing import Annotated

from msgspec import Meta

from broker.wire.base import Body, Reply, Request
from broker.wire.hosts.roster import AuthenticatedPeer
from broker.wire.ids import Count, Hex, Port, Role, Sequence, Term, Text
from broker.wire.node import NodeEndpoint
from broker.wire.revocation.reports import ProofBytes

TWINS_MAX = 4


class TwinStanding(Body, frozen=True):
    """What decides which of two twins goes on; see `rules.failover_election.twin_precedence`.

    `instance` is a random ID, which changes when the broker starts and when its address changes.
    `choices` counts how often an operator has chosen between twins, and `moves` the changes of
    address. The last one was `moved_s` seconds ago, and the broker has run for `running_s`.
    """

    instance: Hex
    is_held: bool = False
    choices: Count = 0
    has_members: bool = False
    moves: Count = 0
    moved_s: Count = 0
    running_s: Count = 0


class TwinReport(Body, frozen=True):
    """A key holder's report to a machine that may have its identity.

    `term`, `sequence` and `hash` identify its last journal row. `has_served` means that it has
    been the active primary since it started. `heard` lists the instances that it has had a report
    from, and `adopted` the SHA-256 digests of their trust bundles whose revocations it now has.
    `bundle` is its own signed trust bundle, unless the receiver has adopted that.
    """

    member_id: Hex
    standing: TwinStanding
    role: Role
    mesh_port: Port
    term: Term
    sequence: Sequence
    hash: Hex
    has_served: bool = False
    heard: Annotated[tuple[Hex, ...], Meta(max_length=TWINS_MAX)] = ()
    adopted: Annotated[tuple[Hex, ...], Meta(max_length=TWINS_MAX)] = ()
    bundle: ProofBytes = b""


class TwinSearch(Body, frozen=True):
    """The endpoints at which to look for a twin, each with one address, and what to send."""

    endpoints: tuple[NodeEndpoint, ...]
    report: TwinReport


class TwinProbe(Request, frozen=True, tag="twin-probe"):
    """A call over mutual TLS from a machine with this node's own identity."""

    peer: AuthenticatedPeer
    report: TwinReport


class TwinAnswer(Reply, frozen=True, tag="twin-answer"):
    """The reply to a `TwinProbe`."""

    report: TwinReport


class ReportTwinAnswer(Request, frozen=True, tag="report-twin-answer"):
    """Report the answer from an endpoint of a `TwinSearch`, or None if it gave none.

    `instance` is the one in the search's own report.
    """

    instance: Hex
    address: Text
    mesh_port: Port
    report: TwinReport | None = None
