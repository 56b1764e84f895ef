"""Detect cloned key holders, from this node's own observations and from other nodes' reports.

A key holder finds its own clone through `cluster.failover.twins`, if the two can reach each other.
It notices another's by the alternating instance IDs. Each lists the clones that it has observed in
its role report, so that all key holders know.
"""

from collections.abc import Iterator

from broker.common.runtime.log_events import EventName
from broker.common.runtime.logs import log
from broker.common.sentences import Command, Sentence, Wording, assign_host, on_host
from broker.common.units import Millis
from broker.server.cluster.failover import twins
from broker.server.cluster.failover.state import FailoverState
from broker.wire.cluster.signed_statements import KeyHolderRoleReport
from broker.wire.monitoring.problems import (
    Problem,
    ProblemCode,
    build_action,
    build_problem,
)


def record_instance_id(
    failover: FailoverState, claim: KeyHolderRoleReport, address: str, now_ms: Millis
) -> None:
    """Record the instance ID in a key holder's role report, and log when it reveals a clone."""
    detector = failover.gossip.clones
    before = detector.find_cloned_hosts(now_ms)
    detector.record_message_from_host_instance(claim.host, claim.life, address, now_ms)
    addresses = detector.find_cloned_hosts(now_ms).get(claim.host)
    if addresses is not None and claim.host not in before:
        log(EventName.MEMBER_DOUBLED, host=claim.host, addresses=addresses)


def find_observed(failover: FailoverState, now_ms: Millis) -> dict[str, tuple[str, ...]]:
    """Return the cloned key holders that this node has observed itself, with their addresses."""
    clones = failover.gossip.clones.find_cloned_hosts(now_ms)
    if addresses := list_own_machines(failover, now_ms):
        clones[failover.node.host] = addresses
    return clones


def list_own_machines(failover: FailoverState, now_ms: Millis) -> tuple[str, ...]:
    """Return the addresses of this machine and its twins, or nothing if it has no twin."""
    others = _list_twin_addresses(failover, now_ms)
    own = (location.address for location in failover.twins.record.own[:1])
    return (*own, *others) if others else ()


def find_cloned_key_holders(failover: FailoverState, now_ms: Millis) -> dict[str, tuple[str, ...]]:
    """Return the cloned key holders, each with its known addresses."""
    if failover.node.role == "member":
        return {}  # it gets no role reports, so what it knew as a standby is out of date
    clones = find_observed(failover, now_ms)
    if failover.node.election is None:
        return clones
    since_ms = Millis(now_ms - failover.settings.failover.grace.ms)
    for sender, claim in failover.role_reports.items():
        if claim.doubled and failover.node.election.contacts.has_contact_since(sender, since_ms):
            clones.update((host, ()) for host in claim.doubled if host not in clones)
            if claim.twins:
                clones[sender] = claim.twins
    return clones


def iter_cloned_key_holder_warnings(failover: FailoverState, now_ms: Millis) -> Iterator[Problem]:
    """Yield a warning with recovery steps for each cloned key holder."""
    for host, addresses in find_cloned_key_holders(failover, now_ms).items():
        if host == failover.node.host and _list_twin_addresses(failover, now_ms):
            yield _describe_twins(failover, now_ms)
            continue
        where = f" ({' and '.join(addresses)})" if len(addresses) > 1 else ""
        yield build_problem(
            ProblemCode.STANDBY_CLONED,
            f"two machines run as {host}{where}, one from a copy of the other's disk",
            build_action(
                advice=t"{_advise_finding_copy(failover, host)}. If the copy is not yours, the CA "
                t"key is compromised; run "
                t"{Command(f'certmesh host revoke {host}', on='the primary')}, then "
                t"{assign_host('the primary', Command('certmesh ca rollover start'))}"
            ),
            host,
        )


def is_known_to_operator(failover: FailoverState, host: str, now_ms: Millis) -> bool:
    """Return whether an operator has chosen this machine over each of its running twins."""
    running = failover.twins.list_running(now_ms) if host == failover.node.host else []
    choices = failover.twins.record.choices
    return bool(running) and all(one.report.standing.choices < choices for one in running)


def _advise_finding_copy(failover: FailoverState, host: str) -> Wording:
    if host == failover.node.host:  # the two are not in contact, so neither is held
        return "find out which of the two machines is the copy, and switch that one off"
    return Sentence(
        t"to see which machine to switch off and when, {Command('certmesh status', on=host)}"
    )


def _list_twin_addresses(failover: FailoverState, now_ms: Millis) -> list[str]:
    locations = [contact.location for contact in failover.twins.list_running(now_ms)]
    if (hold := twins.get_hold(failover)) is not None:
        locations.append(hold.location)
    return sorted({location.address for location in locations})


def _describe_twins(failover: FailoverState, now_ms: Millis) -> Problem:
    """Advise switching the held machine off, but only once the other has its revocations."""
    host = failover.node.host
    others = " and ".join(_list_twin_addresses(failover, now_ms))
    answering = [one for one in failover.twins.list_running(now_ms) if not one.is_silent]
    text = f"two machines run as {host}, one from a copy of the other's disk: this one and {others}"
    promote = Command("certmesh standby promote --force")
    if twins.get_hold(failover) is None:
        text += ". This one goes on"
        advice: Wording = Sentence(
            t"switch off {others} when its own status says so, or to use it instead, "
            t"{on_host('that machine', promote)}; if the copy is not yours, the CA key is "
            t"compromised: {Command('certmesh ca rollover start')}"
        )
        return build_problem(ProblemCode.STANDBY_CLONED, text, build_action(advice=advice), host)
    text += ". This one is held, and signs nothing"
    if not answering:
        if failover.ledger.list_site_grants():
            text += ". Its sites' lists admit nobody while it cannot learn of removals"
        advice = f"{others} does not answer; start it, or if it is permanently gone"
    elif any(twins.has_adopted_own_bundle(failover, one.report) for one in answering):
        advice = (
            f"switch this machine off, as {others} has its revocations; or to use this one "
            "instead, and lose the other's later records except its revocations"
        )
    else:
        advice = (
            f"keep both running and unlocked until {others} has this machine's revocations; or to "
            "use this one instead"
        )
    return build_problem(
        ProblemCode.STANDBY_CLONED, text, build_action(promote, advice=advice), host
    )
