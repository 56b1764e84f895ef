"""Decide whether a node restored from a backup may become primary. This module does no I/O.

Members know what happened after the backup: which node led, and who was revoked. The restored node
asks each one for its newest signed bundle, and serves and signs nothing until each has answered or
failed several times. There are four outcomes:

- No other node led after the backup: this node resumes in a higher term.
- Another node leads and answers: this node never becomes a second primary.
- `live_ca_search` has found the old machine running: only an operator may replace it.
- Another node led but does not answer: it may be dead or partitioned, so an operator must decide.

A later primary may have this node's name under another identity. It is polled too, but only an
answer holds this node back: a silent one is usually an earlier restore of the same backup.
"""

from typing import Literal, NamedTuple

import msgspec

from broker.common.units import Millis
from broker.server.cluster.failover.live_ca_search import LiveCA, LiveCASearch
from broker.server.engine.node.logic.revocations import RevocationEvidence
from broker.wire.hosts.roster import TrustBundleContents

POLL_ATTEMPTS = 3
POLL_RETRY_MS = 5_000
"""Delay between polls of an unresponsive node. Three attempts take about 15 seconds."""
LEADER_RECHECK_MS = 30_000
"""After the initial poll, how often to check that the other primary is still leading."""
POLL_BATCH_SIZE = 64
ANNOUNCED_MAX = 4
"""Anyone can announce a primary, so only this many can prolong the poll."""

Verdict = Literal["asking", "go", "led", "running", "silent"]


class PrimaryJournalPosition(NamedTuple):
    """A primary and its journal position, ordered by term and then by sequence number."""

    term: int
    sequence: int
    primary: str


def get_position(body: TrustBundleContents) -> PrimaryJournalPosition:
    return PrimaryJournalPosition(body.head.term, body.head.sequence, body.head.primary)


class _PostRestorePeerProgress(msgspec.Struct):
    """The state of polling one node after this node was restored from a backup.

    `leadership` is the primary and journal position that the node last reported, or None if the
    last attempt failed.
    """

    tries: int = 0
    asked_ms: Millis | None = None
    answered: bool = False
    leadership: PrimaryJournalPosition | None = None


class PostRestoreMemberPoll(msgspec.Struct):
    """Progress and results of polling the members after a restore.

    Args:
        host: This node's name.
        own: The head of the restored journal and the primary that wrote it.
        member_id: The identity in the backup. Empty after a rollback.
        was_replaced: The value of `is_replaced` before the broker restarted.
        search: None after a rollback, because the machine is then its own predecessor.
    """

    host: str
    own: PrimaryJournalPosition
    member_id: str = ""
    was_replaced: bool = False
    search: LiveCASearch | None = None
    evidence: RevocationEvidence = msgspec.field(default_factory=RevocationEvidence)
    others: tuple[str, ...] = ()
    _peers: dict[str, _PostRestorePeerProgress] = msgspec.field(default_factory=dict)
    _newest: PrimaryJournalPosition | None = None
    _namesake_id: str = ""
    _announced: tuple[str, ...] = ()

    @property
    def _hosts(self) -> tuple[str, ...]:
        namesake = (self.host,) if self._namesake_id or self.old_machine_address else ()
        return tuple(dict.fromkeys((*self.others, *self._announced, *namesake)))

    @property
    def live_ca(self) -> LiveCA | None:
        return None if self.search is None else self.search.found

    @property
    def old_machine_address(self) -> str:
        """Where a machine with this node's name has answered, or "". It is then polled too."""
        found = self.live_ca
        return found.address if found is not None and found.host == self.host else ""

    @property
    def newest(self) -> PrimaryJournalPosition:
        """The newest primary and journal position known to this node or reported by another."""
        return max(self.own, self._newest or self.own)

    @property
    def is_replaced(self) -> bool:
        """Whether a later primary with this node's name has ever answered."""
        has_answered = self.was_replaced or self._get_poll_progress_of_host(self.host).answered
        return bool(self._namesake_id) and has_answered

    @property
    def polled_host_count(self) -> int:
        """The number of nodes being polled."""
        return len(self.others)

    @property
    def unresponsive_hosts(self) -> tuple[str, ...]:
        """The nodes that have never answered."""
        return tuple(
            host for host in self.others if not self._get_poll_progress_of_host(host).answered
        )

    @property
    def decision_on_resuming_as_primary(self) -> Verdict:
        """The outcome of the poll so far."""
        if any(not self._has_answered_or_run_out_of_tries(host) for host in self._hosts):
            return "asking"
        is_superseded = self.newest.primary != self.host or self.is_replaced
        if is_superseded and self._is_newest_primary_leading():
            return "led"
        if self.live_ca is not None:
            return "running"
        if self.search is not None and not self.search.is_done:
            return "asking"
        return "silent" if is_superseded else "go"

    def _is_newest_primary_leading(self) -> bool:
        leader = self.newest.primary
        leadership = self._get_poll_progress_of_host(leader).leadership
        return (
            leadership is not None
            and leadership.primary == leader
            and leadership.term >= self.newest.term
        )

    @property
    def status_text(self) -> str:
        """The poll's status as a clause for an operator-facing message."""
        leader = self.newest.primary or "another host"
        term = self.newest.term
        match self.decision_on_resuming_as_primary:
            case "asking":
                done = sum(
                    1 for host in self.others if self._has_answered_or_run_out_of_tries(host)
                )
                if done == len(self.others):
                    return f"checking whether another machine still runs as {self.host}"
                return f"polling the members, {done} of {len(self.others)} done"
            case "led":
                return (
                    f"{leader} is the primary in term {term}, so this host must not become primary"
                )
            case "running":
                assert self.live_ca is not None
                return f"the CA was still running: {self.live_ca.describe()}"
            case "silent":
                return f"{leader}, the primary in term {term}, does not answer"
            case _:
                return "resuming shortly"

    def get_expected_id(self, host: str) -> str:
        """Return the member ID that must answer for `host`, or "" if the name is enough.

        The machine that a later primary has stopped has the same name, and relays its bundle.
        """
        return self._namesake_id if host == self.host else ""

    def add_hosts(self, hosts: tuple[str, ...]) -> None:
        """Add hosts to the poll, excluding this node."""
        self.others = tuple(dict.fromkeys(h for h in (*self.others, *hosts) if h != self.host))

    def add_announced_hosts(self, hosts: tuple[str, ...]) -> None:
        """Also poll hosts that mDNS calls the primary. They do not count as members."""
        self._announced = tuple(dict.fromkeys((*self._announced, *hosts)))[:ANNOUNCED_MAX]

    def pick_due_hosts_and_mark_polled(self, now_ms: Millis) -> tuple[str, ...]:
        """Return the hosts to poll now, and record the time of the attempt."""
        asking = self.decision_on_resuming_as_primary == "asking"
        candidates = (
            [h for h in self._hosts if not self._has_answered_or_run_out_of_tries(h)]
            if asking
            else self._list_primary_to_poll_again()
        )
        interval_ms = POLL_RETRY_MS if asking else LEADER_RECHECK_MS
        ready = [h for h in candidates if self._is_poll_due(h, now_ms, interval_ms)][
            :POLL_BATCH_SIZE
        ]
        for host in ready:
            self._peers.setdefault(host, _PostRestorePeerProgress()).asked_ms = now_ms
        return tuple(ready)

    def record_trust_bundle_reply(self, host: str, body: TrustBundleContents) -> None:
        """Record the verified trust bundle that a polled node returned."""
        peer = self._peers.setdefault(host, _PostRestorePeerProgress())
        peer.tries = peer.tries + 1
        peer.answered = True
        peer.leadership = get_position(body)
        self.add_bundle(body)

    def add_bundle(self, body: TrustBundleContents) -> None:
        """Learn from a verified trust bundle, without counting it as any node's answer."""
        position = get_position(body)
        self._newest = max(position, self._newest or position)
        if self.member_id and position == self.newest:
            namesakes = (
                holder.member_id
                for holder in body.key_holders
                if holder.endpoint.host == self.host == body.head.primary
                and holder.member_id != self.member_id
            )
            self._namesake_id = next(namesakes, "")
        self.evidence.add_bundle(body)
        self.add_hosts(tuple(holder.endpoint.host for holder in body.key_holders))

    def count_failures(self, host: str) -> int:
        """Return the number of attempts to reach a node that has never answered."""
        peer = self._get_poll_progress_of_host(host)
        return 0 if peer.answered else peer.tries

    def record_failure(self, host: str) -> None:
        """Record that a node did not answer with a valid bundle of this mesh."""
        peer = self._peers.setdefault(host, _PostRestorePeerProgress())
        peer.tries = peer.tries + 1
        peer.leadership = None

    def _list_primary_to_poll_again(self) -> list[str]:
        """Return the newest known primary as a one-item list, or [] if it is not being polled."""
        leader = self.newest.primary
        return [leader] if leader in self._hosts else []

    def _has_answered_or_run_out_of_tries(self, host: str) -> bool:
        peer = self._get_poll_progress_of_host(host)
        return peer.answered or peer.tries >= POLL_ATTEMPTS

    def _is_poll_due(self, host: str, now_ms: Millis, interval_ms: int) -> bool:
        asked_ms = self._get_poll_progress_of_host(host).asked_ms
        return asked_ms is None or now_ms - asked_ms >= interval_ms

    def _get_poll_progress_of_host(self, host: str) -> _PostRestorePeerProgress:
        return self._peers.get(host) or _PostRestorePeerProgress()
