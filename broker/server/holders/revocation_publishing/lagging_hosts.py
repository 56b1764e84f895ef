"""Keep a host in the health list for as long as it lacks a revocation."""

from collections.abc import Iterable, Iterator

from broker.server.authority.changes.ssh_rollover import get_member_ssh_status_report
from broker.server.authority.signing import crl
from broker.server.engine.core.caller import Moment
from broker.server.engine.node.state import NodeState
from broker.server.engine.peers import absence, host_services
from broker.server.engine.peers.presence import (
    get_last_seen_time,
    is_offline,
    is_silent_since_restore,
    list_unreported_key_holders,
)
from broker.server.holders.revocation_publishing import proxy_checks
from broker.server.holders.revocation_publishing.positions import SSH_HOST_EVENT
from broker.server.holders.revocation_publishing.state import PublishingState
from broker.wire.hosts.renewal import CRL_REISSUE_BITS
from broker.wire.monitoring.problems import (
    Problem,
    ProblemCode,
    build_action,
    build_problem,
)

GRACE_S = 60
"""A healthy host has a revocation well within this time."""
WARNINGS_MAX = 20
PAGE_HOSTS = 1_000
_MEMBER_EVENTS = ("member.revoked",)
_GUEST_EVENTS = ("guest.revoked", "certificate.revoked")
_X509_EVENTS = (*_MEMBER_EVENTS, *_GUEST_EVENTS, "login.blocked")
_SSH_EVENTS = ("ssh.revoked", "ssh.label_revoked", "login.blocked")
_ADMIN_EVENTS = ("token.revoked", "dashboard.withdrawn")


def iter_enforcement_warnings(publishing: PublishingState, caller: Moment) -> Iterator[Problem]:
    """On the primary, name each host whose last report lacks a revocation that is not brand new."""
    positions = publishing.revocation_positions
    positions.advance(publishing.ledger, caller.now - GRACE_S)
    due = [
        positions.find_newest(events)
        for events in (_MEMBER_EVENTS, _X509_EVENTS, _SSH_EVENTS, (SSH_HOST_EVENT,))
    ]
    # Revoking a guest or its certificate also ends its access to the dashboard.
    admin_events = _ADMIN_EVENTS + (
        _GUEST_EVENTS if publishing.ledger.list_dashboard_grants() else ()
    )
    for_console = (0, 0) if publishing.ledger.is_shared else positions.find_newest(admin_events)
    if max(*due, for_console) == (0, 0):
        return
    node = publishing.node
    consoles = set(_iter_key_holders_before(node, for_console))
    members = _take_next_members(publishing)
    silent = _find_unreported(node, (one for one, _ in members), max(due)[0], caller)
    publishing.unenforced_hosts = ()
    for member_id, host in members:
        outdated = list(_iter_outdated(publishing, caller, member_id, host, *due))
        if outdated and (term := _find_term_after_last_report(node, member_id, caller)):
            later = (position if position[0] > term else (0, 0) for position in due)
            outdated = list(_iter_outdated(publishing, caller, member_id, host, *later))
        if outdated and absence.is_off_without_duties(node, member_id, caller.now):
            outdated = []  # it serves nobody, and catches up when it starts
        if host in consoles:
            outdated.append("admin API")
        if verifiers := "servers" if member_id in silent else " and ".join(outdated):
            publishing.unenforced_hosts += (host,)
            yield build_problem(
                ProblemCode.REVOCATION_UNENFORCED,
                f"{host} has not confirmed a revocation, so its {verifiers} may still admit the "
                f"holder",
                build_action("certmesh doctor", host, "start it, or if it is running"),
                host,
            )
            if len(publishing.unenforced_hosts) == WARNINGS_MAX:
                return


def _take_next_members(publishing: PublishingState) -> list[tuple[str, str]]:
    """Return the IDs and names of the hosts that have a warning, and of the next page of hosts.

    Health is assessed every few seconds, so reading all of a large mesh would stall the broker.
    """
    page = publishing.ledger.list_active_members_page(publishing.enforcement_after, PAGE_HOSTS)
    publishing.enforcement_after = page[-1][1] if len(page) == PAGE_HOSTS else ""
    rows = map(publishing.ledger.member_by_host, publishing.unenforced_hosts)
    warned = ((row.member_id, row.host) for row in rows if row and row.state == "active")
    return sorted({*page, *warned}, key=lambda member: member[1])


def _find_unreported(node: NodeState, members: Iterable[str], term: int, at: Moment) -> set[str]:
    """Return the IDs of members whose servers are unknown, and may lack a revocation of `term`."""
    if not term:
        return set()
    ledger = node.ledger
    since = node.restored_at() if term >= ledger.get_last_recovery_term() else None
    holders = {
        r.member_id for r in list_unreported_key_holders(node) if is_offline(node, r, at.now)
    }
    unreported = (
        one
        for one in members
        if one in holders
        or is_silent_since_restore(node, one, since)
        or _is_unknown_server(node, one, at)
    )
    # A former primary has the revocations of its own term.
    return {one for one in unreported if ledger.get_last_term_as_primary(one) < term}


def _find_term_after_last_report(node: NodeState, member_id: str, at: Moment) -> int:
    """Return the term that an offline host has led since its last heartbeat, or 0.

    A primary sends no heartbeats, so its last one does not show the revocations of that term.
    """
    presence = node.presence.get(member_id)
    if presence is None or not is_offline(node, node.ledger.member(member_id), at.now):
        return 0
    term = node.ledger.get_last_term_as_primary(member_id)
    return term if presence.bundle_term < term else 0


def _is_unknown_server(node: NodeState, member_id: str, at: Moment) -> bool:
    """Return whether a host with SSH or a service has only ever reported to an earlier primary."""
    ledger = node.ledger
    if node.presence.get(member_id) is not None or ledger.term == 1:
        return False
    row = ledger.member(member_id)
    if row is None or get_last_seen_time(node, row, at.now) is not None:
        return False
    if record := host_services.read_journal(node).get(member_id):
        return record.duties != host_services.NONE
    services = ledger.list_services_of_member(member_id)
    return any(ledger.guest_certificates(one.guest_id, 1) for one in services) or any(
        one.is_valid(at.now) for one in ledger.list_ssh_certificates_of_holder(member_id)
    )


def _iter_key_holders_before(node: NodeState, position: tuple[int, int]) -> Iterator[str]:
    for row in node.ledger.list_ca_key_holders():
        if row.host == node.host:
            continue
        # A former primary has everything from its own term, although it has not reported that.
        reached = (node.ledger.get_last_term_as_primary(row.member_id) + 1, 0)
        if seen := node.presence.get(row.member_id):
            reached = max(reached, (seen.bundle_term, seen.bundle_sequence))
        stored = node.followers.get_durable_sequence(row.host) if node.followers else 0
        if reached < position or 0 < stored < position[1]:
            yield row.host


def _iter_outdated(
    publishing: PublishingState, caller: Moment, member_id: str, host: str, *due: tuple[int, int]
) -> Iterator[str]:
    node = publishing.node
    (for_node, for_proxy, for_sshd, for_ssh) = due
    if host == node.host:
        crl_number = proxy_checks.get_crl_number_in_use(publishing, caller.now_ms)
    elif (presence := node.presence.get(member_id)) is not None:
        crl_number = presence.check_crl
        # A timer member listens on no port.
        if (
            not presence.timer_s
            and (0, 0) < (presence.bundle_term, presence.bundle_sequence) < for_node
        ):
            yield "node"
    else:
        return
    # A check without a CRL admits nobody.
    if crl_number and divmod(crl_number, 1 << crl.CRL_TERM_SHIFT) < (
        for_proxy[0],
        for_proxy[1] << CRL_REISSUE_BITS,
    ):
        yield "proxy"
    report = get_member_ssh_status_report(node, member_id)
    if report and report.accepts_users and (report.krl_term, report.krl_sequence) < for_sshd:
        yield "sshd"
    if report and (0, 0) < (report.krl_term, report.krl_sequence) < for_ssh:
        yield "SSH client"
