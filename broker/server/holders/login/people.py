"""Who can log in where: people and their roles, and the hosts that report accepting those."""

from broker.server.engine.core.batch import Batch
from broker.server.engine.core.caller import Caller
from broker.server.engine.core.handler import handler
from broker.server.engine.node.state import NodeState
from broker.server.engine.peers.presence import is_silent_since_restore
from broker.server.holders.login import blocks
from broker.server.holders.roster.members import HOSTS_MAX
from broker.server.holders.roster.state import RosterState
from broker.server.holders.ssh import users
from broker.server.ledger.ledger import Ledger
from broker.server.ledger.queries.inventory import CertificateFilter
from broker.wire.certificates.inventory import HolderKind
from broker.wire.ids import Service
from broker.wire.people import login as wire
from broker.wire.people.ssh_trust import UNCHECKED

PAGE_MAX = 100
HOST_NAMES_MAX = 1_000
"""Shared by all roles, so that the reply fits in one message."""


@handler(by=Service.CONSOLE, reads=True, forward=True)
def list_people(
    roster: RosterState, _batch: Batch, caller: Caller, request: wire.ListPeople
) -> wire.PeopleView:
    """Return a page of people. The last one also has the keys that `ssh sign` certified."""
    mesh = roster.node.require_key_holder_role()
    ledger = roster.ledger
    labels = ledger.list_person_labels(request.after, PAGE_MAX)
    people = [_describe(ledger, label, caller.now) for label in labels]
    if is_last := len(labels) < PAGE_MAX:
        keys = CertificateFilter(kinds=(HolderKind.SSH_USER,), state="active", valid_at=caller.now)
        people += (
            wire.Person(row.holder, "key", row.names, valid_until=row.not_after)
            for row in ledger.list_certificates(keys, HOSTS_MAX)
        )
    return wire.PeopleView(
        ledger.get_login_config(),
        tuple(people),
        *_collect_access(roster.node, mesh.pin, caller.now),
        next_after="" if is_last else labels[-1],
    )


def _describe(ledger: Ledger, label: str, now: int) -> wire.Person:
    rows = ledger.list_login_certificates(label)
    blocked = blocks.list_open_blocks(ledger, label)
    valid_until = max((row.not_after for row in rows if row.is_valid(now)), default=None)
    return wire.Person(
        label,
        "blocked" if blocked else "signed-in" if valid_until else "signed-out",
        roles=rows[-1].roles if rows else (),
        email=rows[-1].email if rows else "",
        signed_in_at=rows[-1].at if rows else None,
        valid_until=valid_until,
        reason=blocked[-1].reason if blocked else "",
        unverified_email=rows[-1].unverified_email if rows else "",
        username=rows[-1].username if rows else "",
    )


def _collect_access(
    node: NodeState, pin: str, now: int
) -> tuple[tuple[wire.RoleAccess, ...], tuple[str, ...]]:
    """Return where each role from the CA `pin` can log in, and the hosts that do not say."""
    hosts: dict[tuple[str, str], list[str]] = {}
    unreported = []
    restored_at = node.restored_at()
    for member_id, host in node.ledger.list_active_member_ids_and_hosts():
        report = users.get_host_report(node, member_id, now)
        if report == UNCHECKED or is_silent_since_restore(node, member_id, restored_at):
            unreported.append(host)
            continue
        if report is None or not report.accepts_users:
            continue
        if report.uses_user_ca == "no" or pin not in report.trusts:
            continue
        if report.allow is None:
            unreported.append(host)
        for allowed in report.allow or ():
            hosts.setdefault((allowed.role, allowed.account), []).append(host)
    limit = max(1, HOST_NAMES_MAX // max(1, len(hosts)))
    access = tuple(
        wire.RoleAccess(role, account, tuple(sorted(names)[:limit]), len(names))
        for (role, account), names in sorted(hosts.items())[:HOST_NAMES_MAX]
    )
    return access, tuple(sorted(unreported)[:HOSTS_MAX])
