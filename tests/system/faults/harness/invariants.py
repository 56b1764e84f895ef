"""Invariant checks that compare the ledgers with the responses that clients received.

Each check does no I/O and returns a list of violations. The responses may cover the mesh's whole
history, because an acknowledged change must never be lost. After a failover, the new primary lacks
the changes that the former primary acknowledged but did not replicate. The checks therefore run
only after the split-brain merge has recovered those changes. Requests sent before that merge
(`single_term` is false) may legitimately have been rejected.
"""

from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass

from tests.system.faults.harness.client import is_final_rejection
from tests.system.faults.harness.ledger_snapshot import LedgerSnapshot
from tests.system.faults.harness.request_attempt_log import (
    RequestAttempt,
    get_last_attempt_per_operation,
)

JOIN_KINDS = frozenset({"join", "poll"})
ISSUING_KINDS = JOIN_KINDS | {"renew"}
MEMBER_REQUEST_KINDS = frozenset({"renew", "heartbeat", "report", "leave"})
NOT_DUE = "renewal_not_due"
RATE_LIMIT_CODES = frozenset({"throttled", NOT_DUE})


@dataclass(frozen=True)
class InvariantCheckInput:
    """The input of the invariant checks, taken from a mesh that has converged.

    Attributes:
        attempts: Every request attempt and its result, in order.
        snapshots: One ledger snapshot per key holder.
        single_term: Whether one primary served in one term throughout the current seed.
        seed_start: Index of the current seed's first attempt.
        clock_fault_seeds: Names of seeds (`s7x1`) in which the CA's clock was wrong. TLS rejects a
            certificate issued ahead of time, so its holder gets no response.
    """

    attempts: Sequence[RequestAttempt]
    snapshots: Sequence[LedgerSnapshot]
    single_term: bool = True
    seed_start: int = 0
    clock_fault_seeds: frozenset[str] = frozenset()

    @property
    def current_seed_attempts(self) -> Sequence[RequestAttempt]:
        """The request attempts of the current seed's run; none if it had a failover."""
        return self.attempts[self.seed_start :] if self.single_term else ()

    @property
    def successful_attempts(self) -> tuple[RequestAttempt, ...]:
        """The attempts that succeeded."""
        return tuple(item for item in self.attempts if item.succeeded)


def ledgers_are_consistent(evidence: InvariantCheckInput) -> list[str]:
    """Check that every hash chain verifies and that the tables match a replay of the journal."""
    return [
        *(
            f"{p.node}: the hash chain is broken: {p.broken}"
            for p in evidence.snapshots
            if p.broken
        ),
        *(
            f"{p.node}: {', '.join(p.differing)} is not the fold of the journal"
            for p in evidence.snapshots
            if p.differing
        ),
    ]


def no_acknowledged_write_is_lost(evidence: InvariantCheckInput) -> list[str]:
    """Check that every acknowledged serial, member and invite is in every ledger."""
    lost = []
    for attempt in evidence.successful_attempts:
        for snapshot in evidence.snapshots:
            lost += [
                f"{snapshot.node} lost {what}: {attempt}"
                for what in _find_results_missing_from_ledger(attempt, snapshot)
            ]
    return lost


def _find_results_missing_from_ledger(
    attempt: RequestAttempt, snapshot: LedgerSnapshot
) -> Iterable[str]:
    facts = attempt.facts
    if "serial" in facts and facts["serial"] not in snapshot.certificates:
        yield f"certificate {facts['serial']}"
    if "member" in facts and facts["member"] not in snapshot.members:
        yield f"member {facts['member']}"
    if attempt.kind == "invite" and facts["invite"] not in snapshot.invites:
        yield f"invite {facts['invite']}"
    if "approval" in facts and facts["approval"] not in snapshot.approvals:
        yield f"request {facts['approval']}"


def no_duplicate_certificates(evidence: InvariantCheckInput) -> list[str]:
    """Check that each serial names one certificate and each request key got only one."""
    problems = []
    leaves: dict[str, set[str]] = defaultdict(set)
    for attempt in evidence.successful_attempts:
        if "leaf" in attempt.facts:
            leaves[attempt.facts["serial"]].add(attempt.facts["leaf"])
    problems += [
        f"serial {serial} is {len(seen)} certificates"
        for serial, seen in leaves.items()
        if len(seen) > 1
    ]
    for snapshot in evidence.snapshots:
        twice = [serial for serial, count in Counter(snapshot.issued).items() if count > 1]
        problems += [f"{snapshot.node}: serial {serial} was issued twice" for serial in twice]
        keys = [key for (_, key), count in snapshot.keys.items() if count > 1]
        problems += [f"{snapshot.node}: key {key[:16]} has two certificates" for key in keys]
    return problems


def retries_get_same_response(evidence: InvariantCheckInput) -> list[str]:
    """Check that every successful attempt of one operation returned the same result.

    Any node that knows a key returns the same certificate for it. An admin request is deduplicated
    only per node: sent to the next primary, it counts as a new request.
    """
    results: dict[str, set[tuple[str, ...]]] = defaultdict(set)
    unknown = frozenset[str]().union(*(snapshot.adopted for snapshot in evidence.snapshots))
    for attempt in evidence.successful_attempts:
        if attempt.kind in ISSUING_KINDS and attempt.facts.get("serial", "") not in {"", *unknown}:
            results[attempt.op].add((attempt.facts["serial"], attempt.facts.get("member", "")))
        if attempt.kind == "invite":
            results[f"{attempt.op} at {attempt.node}"].add((attempt.facts["invite"],))
    return [f"{op} was answered {sorted(ways)}" for op, ways in results.items() if len(ways) > 1]


def invite_creation_is_idempotent(evidence: InvariantCheckInput) -> list[str]:
    """Check that requests with the same idempotency key created only one invite."""
    orders = {
        attempt.op: attempt.host
        for attempt in evidence.current_seed_attempts
        if attempt.kind == "invite"
    }
    wanted = Counter(orders.values())
    return [
        f"{snapshot.node}: {count} invites for {host}, {wanted[host]} were ordered"
        for snapshot in evidence.snapshots
        for host, count in Counter(host for host, _, _ in snapshot.invites.values()).items()
        if host in wanted and count > wanted[host]
    ]


def host_names_are_unique(evidence: InvariantCheckInput) -> list[str]:
    """Check that no host name has two active members and no invite enrolled two."""
    problems = []
    for snapshot in evidence.snapshots:
        active = {member for member, (_, state) in snapshot.members.items() if state == "active"}
        names = Counter(snapshot.members[member][0] for member in active)
        problems += [
            f"{snapshot.node}: {host} is {n} members" for host, n in names.items() if n > 1
        ]
        for secret, members in _members_by_invite_secret(evidence).items():
            if len(members & active) > 1:
                problems.append(f"{snapshot.node}: one invite ({secret[:16]}) let {members} in")
    return problems


def _members_by_invite_secret(evidence: InvariantCheckInput) -> dict[str, set[str]]:
    members: dict[str, set[str]] = defaultdict(set)
    for attempt in evidence.successful_attempts:
        if "secret" in attempt.facts and "member" in attempt.facts:
            members[attempt.facts["secret"]].add(attempt.facts["member"])
    return members


def revocations_are_permanent(evidence: InvariantCheckInput) -> list[str]:
    """Check that every acknowledged revocation is in every ledger and in the CRL."""
    problems = []
    for attempt in _find_acknowledged_revocations(evidence):
        member = attempt.facts.get("member") or attempt.facts["by"]
        for snapshot in evidence.snapshots:
            if snapshot.members.get(member, ("", "revoked"))[1] != "revoked":
                problems.append(f"{snapshot.node} has {attempt.host} active again: {attempt}")
            serials = {serial for serial, who in snapshot.certificates.items() if who == member}
            problems += [
                f"{snapshot.node} does not list {serial} of {attempt.host}"
                for serial in sorted(
                    serials - snapshot.listed if snapshot.listed is not None else ()
                )
            ]
    return problems


def _find_acknowledged_revocations(evidence: InvariantCheckInput) -> list[RequestAttempt]:
    return [
        attempt for attempt in evidence.successful_attempts if attempt.kind in {"revoke", "leave"}
    ]


def revoked_members_are_rejected_immediately(evidence: InvariantCheckInput) -> list[str]:
    """Check that the node that revoked a member rejected all its later requests."""
    problems = []
    for revocation in _find_acknowledged_revocations(evidence):
        member = revocation.facts.get("member") or revocation.facts["by"]
        problems += [
            f"{attempt.node} served a revoked member: {attempt}"
            for attempt in evidence.successful_attempts
            if attempt.kind in MEMBER_REQUEST_KINDS
            and attempt.op != revocation.op
            and attempt.facts.get("by") == member
            and attempt.node == revocation.node
            and attempt.began_ms > revocation.ended_ms
        ]
    return problems


def every_refusal_is_typed(evidence: InvariantCheckInput) -> list[str]:
    """Check that no client got an error without a code, HTML, an internal error or a hang."""
    return [
        f"{attempt.detail}: {attempt}"
        for attempt in evidence.attempts
        if attempt.outcome == "wrong"
    ]


def every_request_gets_final_response(evidence: InvariantCheckInput) -> list[str]:
    """Check that every operation got a final response after its retries."""
    return [
        f"no answer to {attempt.op} in the end ({attempt.detail}): {attempt}"
        for attempt in get_last_attempt_per_operation(evidence.attempts).values()
        if (
            attempt.outcome == "unknown"
            and attempt.op.partition("a")[0] not in evidence.clock_fault_seeds
        )
        or (attempt.outcome == "refused" and not is_final_rejection(attempt))
    ]


def valid_requests_are_not_rejected(evidence: InvariantCheckInput) -> list[str]:
    """Check that valid requests, including retries, succeeded while one primary served."""
    revoked = {
        attempt.facts.get("member") or attempt.facts["by"]
        for attempt in _find_acknowledged_revocations(evidence)
    }
    revoked |= _get_revoked_member_ids(evidence)
    return [
        f"refused without cause ({attempt.detail}): {attempt}"
        for attempt in evidence.current_seed_attempts  # includes concurrent duplicates
        if attempt.outcome == "refused"
        and is_final_rejection(attempt)
        and not _is_expected_rejection(attempt, evidence, revoked)
    ]


def _get_revoked_member_ids(evidence: InvariantCheckInput) -> set[str]:
    """Return the IDs of members that are revoked in any ledger, including replaced ones."""
    return {
        member
        for snapshot in evidence.snapshots
        for member, (_, state) in snapshot.members.items()
        if state == "revoked"
    }


def _is_expected_rejection(
    attempt: RequestAttempt, evidence: InvariantCheckInput, revoked: set[str]
) -> bool:
    match attempt.kind:
        case "renew" | "heartbeat" | "report" | "leave":
            if attempt.facts.get("by", "") in revoked:
                return True
            return attempt.code in RATE_LIMIT_CODES and not (
                attempt.code == NOT_DUE and _certificate_was_issued(attempt, evidence)
            )
        case "join":
            rivals = {
                item.op for item in evidence.attempts if _attempts_use_same_invite(item, attempt)
            }
            return (attempt.code == "invite_used" and len(rivals) > 1) or _is_throttling_expected(
                attempt, evidence
            )
        case "poll":
            return _approval_was_denied(attempt, evidence)
        case "invite":
            # An earlier process already returned the invite's secret.
            return attempt.code == "conflict"
        case _:
            return False


def _is_throttling_expected(attempt: RequestAttempt, evidence: InvariantCheckInput) -> bool:
    """Return whether this attempt was throttled for a legitimate reason.

    After a failover, invites that the new primary does not know yet count as failed attempts.
    """
    failed = any(item.code == "bad_credential" for item in evidence.attempts)
    return attempt.code == "throttled" and failed


def _certificate_was_issued(attempt: RequestAttempt, evidence: InvariantCheckInput) -> bool:
    """Return whether a certificate exists for this request's key, despite the missing response."""
    name = attempt.facts.get("by", ""), attempt.facts.get("key", "")
    return any(name in snapshot.keys for snapshot in evidence.snapshots)


def _attempts_use_same_invite(one: RequestAttempt, other: RequestAttempt) -> bool:
    return "secret" in one.facts and one.facts["secret"] == other.facts.get("secret")


def _approval_was_denied(attempt: RequestAttempt, evidence: InvariantCheckInput) -> bool:
    ticket = attempt.facts.get("approval", "")
    return attempt.code == "approval_denied" and any(
        item.kind == "deny" and item.facts.get("approval") == ticket for item in evidence.attempts
    )


def no_unrequested_revocations(evidence: InvariantCheckInput) -> list[str]:
    """Check that, while one primary served, members were revoked only on request."""
    revoking_kinds = {"revoke", "leave", "approve"}
    asked = {
        attempt.host for attempt in evidence.current_seed_attempts if attempt.kind in revoking_kinds
    }
    ours = {attempt.host for attempt in evidence.current_seed_attempts}
    return [
        f"{snapshot.node}: {host} was revoked although nobody asked for it"
        for snapshot in evidence.snapshots
        for host, state in snapshot.members.values()
        if state == "revoked" and host in ours - asked
    ]


def no_certificate_without_approval(evidence: InvariantCheckInput) -> list[str]:
    """Check that every certificate that needed approval has an approval in the ledger."""
    denied = {
        attempt.facts["approval"]
        for attempt in evidence.successful_attempts
        if attempt.kind == "deny"
    }
    problems = []
    for snapshot in evidence.snapshots:
        for ticket, (state, operator, _) in snapshot.approvals.items():
            if state == "issued" and not operator:
                problems.append(f"{snapshot.node}: {ticket} was issued, and nobody said yes")
            if state in {"approved", "issued"} and ticket in denied:
                problems.append(f"{snapshot.node}: {ticket} was denied, and is {state}")
    return problems


CHECKS: tuple[Callable[[InvariantCheckInput], list[str]], ...] = (
    ledgers_are_consistent,
    no_acknowledged_write_is_lost,
    no_duplicate_certificates,
    retries_get_same_response,
    invite_creation_is_idempotent,
    host_names_are_unique,
    revocations_are_permanent,
    revoked_members_are_rejected_immediately,
    every_refusal_is_typed,
    every_request_gets_final_response,
    valid_requests_are_not_rejected,
    no_unrequested_revocations,
    no_certificate_without_approval,
)


def find_invariant_violations(evidence: InvariantCheckInput) -> list[str]:
    """Run all checks and return their violations, each prefixed with the check's name."""
    return [
        f"{check.__name__.replace('_', ' ')}: {line}"
        for check in CHECKS
        for line in check(evidence)
    ]
