"""Find SSH hosts that need attention and user certificates that expire soon.

Status warnings, alerts and metrics all come from here. Nothing is scanned unless SSH is in use.
"""

from collections.abc import Iterator
from itertools import islice

from broker.authority.ssh_rollover import get_member_ssh_status_report
from broker.ledger.inventory import CertificateFilter, InventoryRow
from broker.node.state import NodeState
from broker.runtime.duration import format_duration_floor
from broker.wire.ssh_trust import SSHHostReport

LISTED_MAX = 64
EXPIRY_WARNING_S = 14 * 86_400
SHORT_LIFETIME_S = 7 * 86_400
"""A user certificate with a shorter lifetime is meant to expire, and causes no warning."""
OUTDATED = "its SSH configuration is incomplete or out of date (sudo certmesh ssh enable)"


def is_ssh_in_use(node: NodeState) -> bool:
    return node.mesh_view.bundle is not None and node.mesh_view.bundle.ssh is not None


def find_failing_ssh_hosts(node: NodeState) -> dict[str, str]:
    """Return each host's SSH problem. A primary reports all members, others only themselves."""
    problems = {node.host: _describe_ssh_host_problem(node.own_certificate.ssh)}
    if node.role == "primary" and is_ssh_in_use(node):
        failing = (
            i
            for i in node.presence.ids()
            if _describe_ssh_host_problem(get_member_ssh_status_report(node, i))
        )
        members = (m for m in map(node.ledger.member, failing) if m and m.state == "active")
        for member in islice(members, LISTED_MAX):
            problems[member.host] = _describe_ssh_host_problem(
                get_member_ssh_status_report(node, member.member_id)
            )
    return {host: problem for host, problem in problems.items() if problem}


def _describe_ssh_host_problem(report: SSHHostReport | None) -> str:
    if report is None:
        return ""
    return report.detail or (OUTDATED if report.outdated else "")


def list_active_ssh_certificates(node: NodeState, usage: str, now: int) -> list[InventoryRow]:
    """Return the active SSH host or user certificates, earliest expiry first, up to a limit."""
    selection = CertificateFilter(kinds=(f"ssh-{usage}",), state="active", valid_at=now)
    return node.ledger.list_certificates(selection, LISTED_MAX) if is_ssh_in_use(node) else []


def find_expiring_user_certificates(node: NodeState, now: int) -> Iterator[InventoryRow]:
    """Yield user certificates with less than two weeks and a third of their lifetime left."""
    for row in list_active_ssh_certificates(node, "user", now):
        lifetime_s = row.not_after - row.not_before
        if lifetime_s > SHORT_LIFETIME_S and row.not_after - now < min(
            EXPIRY_WARNING_S, lifetime_s / 3
        ):
            yield row


def format_renewal_command(row: InventoryRow) -> str:
    return f"certmesh ssh sign {row.holder} KEY.pub --role {','.join(row.names)}"


def iter_ssh_warnings(node: NodeState, now: int) -> Iterator[str]:
    """Yield the warnings for `certmesh status`."""
    for host, problem in find_failing_ssh_hosts(node).items():
        yield f"SSH on {host}: {problem}"
    for row in find_expiring_user_certificates(node, now) if node.role == "primary" else ():
        left, command = format_duration_floor(row.not_after - now), format_renewal_command(row)
        yield f"the SSH certificate of {row.holder} expires in {left}: {command}"
