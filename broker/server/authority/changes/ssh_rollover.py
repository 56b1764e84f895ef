"""SSH checks for a CA rollover: hosts must trust the next CA, and users need new certificates."""

from itertools import islice

from broker.common.sentences import Command, Sentence, Wording
from broker.server.authority.keys.rollover_phases import RolloverReadiness
from broker.server.authority.keys.state import AuthorityState
from broker.server.authority.revocation.ssh_trust import is_ssh_ca_key_revoked
from broker.server.engine.node.state import NodeState
from broker.server.engine.peers import host_services
from broker.server.ledger.features.ssh import SSHCertificateRow
from broker.server.ledger.rows import RolloverRow
from broker.wire.people.ssh_trust import SSHHostReport, SSHUsage

HOSTS_LISTED_MAX = 3


def get_member_ssh_status_report(node: NodeState, member_id: str) -> SSHHostReport | None:
    """Return a member's latest SSH report, or None if it is not known to have SSH enabled."""
    if node.membership is not None and member_id == node.membership.member_id:
        return node.own_certificate.ssh
    presence = node.presence.get(member_id)
    return None if presence is None else presence.ssh


def member_trusts_ca(node: NodeState, member_id: str, pin: str) -> bool:
    """Return whether the member's SSH configuration, if it has one, trusts the CA `pin`."""
    report = get_member_ssh_status_report(node, member_id)
    return report is None or pin in report.trusts


def format_host_advice(
    authority: AuthorityState, row: RolloverRow, readiness: RolloverReadiness
) -> Wording:
    """Return advice for online members whose SSH configuration lacks the next CA, or ""."""
    members = filter(None, map(authority.ledger.member_by_host, readiness.online_not_ready))
    waiting = (
        m.host for m in members if not member_trusts_ca(authority.node, m.member_id, row.pin)
    )
    hosts = ", ".join(islice(waiting, HOSTS_LISTED_MAX))
    return hosts and Sentence(
        t"starting with {hosts}, "
        t"{Command('sudo certmesh ssh enable', on='each host with SSH enabled')}"
    )


def list_offline_without_next_ca(
    node: NodeState, row: RolloverRow, readiness: RolloverReadiness, now: int
) -> tuple[str, ...]:
    """Return the offline hosts that a switch to the next CA would cut off.

    Unlike the X.509 roots, they cannot catch up by themselves: only root can change SSH trust. A
    host that has a certificate but was never heard from, as after a restore, counts too.
    """
    if row.phase != "trusting" or not readiness.offline_not_ready:
        return ()
    offline = set(readiness.offline_not_ready)
    return tuple(
        host
        for member_id, host in node.ledger.list_active_member_ids_and_hosts()
        if host in offline and not _is_ready_for_ca(node, member_id, row.pin, now)
    )


def _is_ready_for_ca(node: NodeState, member_id: str, pin: str, now: int) -> bool:
    if (
        get_member_ssh_status_report(node, member_id) is None
        and host_services.get(node, member_id).ssh
    ):
        return False
    if node.presence.get(member_id) is not None:
        return member_trusts_ca(node, member_id, pin)
    return not any(r.is_valid(now) for r in node.ledger.list_ssh_certificates_of_holder(member_id))


def describe_next_step(node: NodeState, row: RolloverRow) -> Wording:
    """Say what the operator must still do about SSH, apart from the hosts that `finish` awaits."""
    ledger = node.ledger
    pin = row.retiring_pin
    if pin not in ledger.list_ssh_authorities():
        return ""
    if row.phase == "trusting":
        return Sentence(
            t"before the switch, give laptops and other SSH clients without a node the output of: "
            t"{Command('certmesh ssh export known-hosts')}; for such servers: "
            t"{Command('certmesh ssh export user-ca')}"
        )
    if row.phase != "switched" or is_ssh_ca_key_revoked(ledger, pin, "host"):
        return ""
    if ledger.is_ssh_authority_retired(pin):
        return Sentence(
            t"nobody needs the old SSH CA now; end its access: "
            t"{Command('certmesh ssh revoke-ca')}; "
            t"{Command('sudo certmesh ssh enable', on='each host that still lists it')}"
        )
    return Sentence(
        t"hosts still accept the old SSH CA; sign users' keys again, then end its access: "
        t"{Command('certmesh ssh revoke-ca')}"
    )


def list_holders_relying_on_ca(
    node: NodeState, pin: str, now: int, usage: SSHUsage | None = None
) -> list[str]:
    """Return the users and hosts that would be refused if the SSH CA `pin` were not trusted."""
    rows = node.ledger.list_valid_ssh_certificates(pin, now)
    in_use = (
        r for r in rows if usage in {None, r.usage} and _may_ssh_certificate_be_in_use(node, r)
    )
    return list(dict.fromkeys(row.label for row in in_use))


def _may_ssh_certificate_be_in_use(node: NodeState, row: SSHCertificateRow) -> bool:
    if row.usage == "user":
        return row.is_current
    report = get_member_ssh_status_report(node, row.holder_id)
    if report is None:
        return False
    return row.is_current or report.state != "served" or report.serial == row.serial
