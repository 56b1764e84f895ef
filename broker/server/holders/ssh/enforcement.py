"""Work out from the hosts' reports which of them enforce an SSH revocation."""

from typing import Literal, NamedTuple

from broker.server.authority.changes.ssh_rollover import get_member_ssh_status_report
from broker.server.engine.node.state import NodeState
from broker.server.engine.peers import host_services, peer_auth
from broker.server.engine.peers.presence import (
    compute_possibly_online_timeout_s,
    is_silent_since_restore,
    list_unreported_key_holders,
)
from broker.server.holders.roster.members import HOSTS_MAX
from broker.wire.people.ssh_trust import UNCHECKED, SSHHostReport, SSHUsage

FORMER_HOSTS_MAX = 20
_State = Literal["enforcing", "lacking", "away", "unverified", "ignoring", "unaffected"]


class Enforcement(NamedTuple):
    """See `SSHRevocationAnswer`."""

    enforced_by: int = 0
    lacking: tuple[str, ...] = ()
    away: tuple[str, ...] = ()
    unverified: tuple[str, ...] = ()
    ignoring: tuple[str, ...] = ()


def list_former_hosts(node: NodeState) -> tuple[str, ...]:
    """Return the names of the hosts that were last revoked or replaced, newest first."""
    rows = map(node.ledger.member, node.ledger.list_revoked_member_ids(FORMER_HOSTS_MAX))
    return tuple(dict.fromkeys(row.host for row in rows if row))


def summarize(
    node: NodeState, version: tuple[int, int], now: int, usage: SSHUsage = "user"
) -> Enforcement:
    """Group the hosts by whether sshd checks a user KRL as new as `version` (term, sequence).

    For the usage `host`, group them by whether their ssh client has been given such a host KRL.
    """
    # A host that the roster rejects cannot report which revocations it has.
    rejected = peer_auth.list_missing_from_roster(node, now)
    hosts: dict[_State, list[str]] = {"lacking": [*rejected]}
    timeout_s = compute_possibly_online_timeout_s(node)
    unreported = {row.host for row in list_unreported_key_holders(node)}
    since = node.restored_at()
    former = list_former_hosts(node)
    for member_id, host in node.ledger.list_active_member_ids_and_hosts():
        if host in rejected and peer_auth.has_lost_renewal(node, host):
            continue
        if is_silent_since_restore(node, member_id, since):
            unreported.add(host)  # it may have enabled SSH after the backup
        report = get_member_ssh_status_report(node, member_id)
        presence = node.presence.get(member_id)
        if report is None:
            # A host with a certificate may not have reported yet, as after a restore.
            rows = node.ledger.list_ssh_certificates_of_holder(member_id)
            has_ssh = host_services.get(node, member_id).ssh or any(
                row.is_valid(now) for row in rows
            )
            # One that has rejoined keeps its sshd, and its old lists until its node starts.
            has_rejoined = presence is None and host in former and host != node.host
            if has_ssh or has_rejoined or host in unreported:
                hosts.setdefault("away", []).append(host)
            continue
        silent_s = now - presence.seen_at if presence is not None and host != node.host else 0
        state = _classify(
            report,
            version,
            usage,
            is_online=silent_s <= timeout_s,
            is_recent=silent_s <= node.presence.get_timeout_s(member_id, timeout_s),
        )
        if state == "unaffected" and host in unreported:
            state = "away"
        hosts.setdefault(state, []).append(host)
    named: tuple[_State, ...] = ("lacking", "away", "unverified", "ignoring")
    return Enforcement(
        len(hosts.get("enforcing", ())),
        *(tuple(sorted(hosts.get(state, ()))[:HOSTS_MAX]) for state in named),
    )


def _classify(
    report: SSHHostReport,
    version: tuple[int, int],
    usage: SSHUsage,
    *,
    is_online: bool,
    is_recent: bool,
) -> _State:
    """Classify one host. A timer member is not online between runs, but its report is recent."""
    has_list = (report.krl_term, report.krl_sequence) >= version
    behind: _State = "lacking" if is_online else "away"
    if report == UNCHECKED:  # the node had only just started
        return behind
    if usage == "host":
        return "enforcing" if has_list else behind
    if not report.accepts_users and report.uses_user_ca != "yes":
        # A report from before the revocation may also predate an `ssh enable --allow`.
        return "lacking" if is_online and not has_list else "unaffected"
    if not is_recent:
        return "away"
    if report.uses_user_krl == "no":
        return "ignoring"
    current: _State = "enforcing" if report.uses_user_krl == "yes" else "unverified"
    return current if has_list else behind
