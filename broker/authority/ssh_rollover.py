"""SSH checks for a CA rollover: hosts must trust the next CA, and users need new certificates."""

from itertools import islice

from broker.authority.logic import RolloverReadiness
from broker.authority.state import AuthorityState
from broker.ledger.rows import RolloverRow
from broker.ledger.ssh import SSHCertificateRow
from broker.node.state import NodeState
from broker.wire.ssh_trust import SSHHostReport

HOSTS_LISTED_MAX = 3


def get_member_ssh_status_report(node: NodeState, member_id: str) -> SSHHostReport | None:
    """Return a member's latest SSH report, or None if it is not known to have SSH enabled."""
    if node.membership is not None and member_id == node.membership.member_id:
        return node.own_certificate.ssh
    presence = node.presence.get(member_id)
    return None if presence is None else presence.ssh


def does_member_ssh_config_trust_ca(node: NodeState, member_id: str, pin: str) -> bool:
    """Return whether the member's SSH configuration, if it has one, trusts the CA `pin`."""
    report = get_member_ssh_status_report(node, member_id)
    return report is None or pin in report.trusts


def format_rollover_advice_for_ssh_hosts(
    authority: AuthorityState, row: RolloverRow, readiness: RolloverReadiness
) -> str:
    """Return advice for online members whose SSH configuration lacks the next CA, or ""."""
    members = filter(None, map(authority.ledger.member_by_host, readiness.online_not_ready))
    waiting = (
        m.host
        for m in members
        if not does_member_ssh_config_trust_ca(authority.node, m.member_id, row.pin)
    )
    hosts = ", ".join(islice(waiting, HOSTS_LISTED_MAX))
    return (
        hosts and f"on each host with SSH enabled, starting with {hosts}: sudo certmesh ssh enable"
    )


def list_ssh_users_and_hosts_on_old_ca(
    authority: AuthorityState, row: RolloverRow, now: int
) -> list[str]:
    """Return the users and hosts that would be refused if hosts stopped trusting the old CA."""
    rows = authority.ledger.list_valid_ssh_certificates(row.retiring_pin, now)
    return list(
        dict.fromkeys(
            row.label for row in rows if _may_ssh_certificate_be_in_use(authority.node, row)
        )
    )


def _may_ssh_certificate_be_in_use(node: NodeState, row: SSHCertificateRow) -> bool:
    if row.usage == "user":
        return row.is_current
    report = get_member_ssh_status_report(node, row.holder_id)
    if report is None:
        return False
    return row.is_current or report.state != "served" or report.serial == row.serial
