"""Find guests whose certificates are overdue for renewal.

The CA cannot force a guest to renew, so it alerts the operator. A manually installed certificate is
overdue a month before it expires. An automatically renewed one is overdue when its renewal is late
by a tenth of its lifetime.
"""

from typing import get_args

import msgspec

from broker.common.sentences import Wording
from broker.common.units import UnixSeconds
from broker.server.engine.node.state import NodeState
from broker.server.engine.peers import absence
from broker.server.holders.renewal_scheduling.deployed_certificates import list_certificates_in_use
from broker.server.ledger.queries import inventory
from broker.server.rules.policy import renewal_schedule
from broker.wire.certificates.guests import FileFormat
from broker.wire.certificates.inventory import HolderKind
from broker.wire.monitoring.problems import Action, build_action

SCAN_LIMIT = 256
"""Only this many certificates are checked, earliest expiry first."""
REMINDER_THRESHOLDS_S = (7 * 86_400, 86_400)
"""Remaining validity at which the alert is repeated."""


class OverdueGuest(msgspec.Struct, frozen=True):
    """A device or other holder without a node whose certificate is overdue for renewal.

    `step` starts at 1 and grows with each reminder threshold passed. `action` renews the
    certificate or helps to diagnose the delay.
    """

    guest_id: str
    label: str
    not_after: UnixSeconds
    step: int
    action: Action

    @property
    def command(self) -> Wording:
        return self.action.marked_text


def find_overdue_guests(node: NodeState, now: UnixSeconds) -> tuple[OverdueGuest, ...]:
    """Return each overdue guest once, earliest expiry first."""
    overdue: dict[str, OverdueGuest] = {}
    # No certificate is overdue before the last third of its lifetime.
    for row in list_certificates_in_use(node, now, SCAN_LIMIT, only_last_third=True):
        late_at = renewal_schedule.compute_guest_overdue_time(
            row.not_before, row.not_after, by_hand=row.method == "manual"
        )
        if now >= late_at and row.holder_id not in overdue and is_needed(node, row, now):
            step = 1 + sum(
                row.not_after - now <= threshold_s for threshold_s in REMINDER_THRESHOLDS_S
            )
            not_after = UnixSeconds(row.not_after)
            overdue[row.holder_id] = OverdueGuest(
                row.holder_id, row.holder, not_after, step, _advise_renewal(node, row)
            )
    return tuple(overdue.values())


def is_needed(node: NodeState, row: inventory.InventoryRow, now: UnixSeconds) -> bool:
    """Return False for a service whose host is off and renews it later."""
    service = node.ledger.get_guest(row.holder_id) if row.kind is HolderKind.SERVICE else None
    return service is None or not absence.can_renew_later(node, service.host_id, now)


def _advise_renewal(node: NodeState, row: inventory.InventoryRow) -> Action:
    service = node.ledger.get_guest(row.holder_id) if row.kind is HolderKind.SERVICE else None
    member = node.ledger.member(service.host_id) if service is not None else None
    if service is not None and member is not None:
        if node.deployments.get(member.member_id) is not None:
            return Action(f"certmesh cert renew {service.service}", member.host)
        return Action(f"certmesh cert show {service.service}@{member.host}")
    if not row.is_current:
        return build_action(
            f"certmesh device probe {row.holder}", advice="install its newest certificate, then run"
        )
    if node.ledger.find_dashboard_grant(row.serial) is not None and row.way == "made":
        return Action(f"certmesh dashboard grant {row.holder} -o FILE.p12")
    if row.way == "csr":
        return Action(f"certmesh device sign {row.holder} CSR{_advise_format(node, row)}")
    if row.way == "made":
        option = _advise_format(node, row)
        device = node.ledger.get_guest(row.holder_id)
        may_be_phone = device is not None and device.use == "client" and option.endswith("p12")
        advice = "for a phone, use --link in place of --format" if may_be_phone else ""
        return build_action(f"certmesh device make {row.holder}{option}", advice=advice)
    return Action(f"certmesh device show {row.holder}")


def _advise_format(node: NodeState, row: inventory.InventoryRow) -> str:
    """Return the option that saves the next certificate like this one, unless it needs none."""
    certificate = node.ledger.get_guest_certificate(row.serial)
    saved_as = certificate.file_format if certificate else ""
    needs_option = saved_as in get_args(FileFormat) and saved_as not in {"", "pem"}
    return f" --format {saved_as}" if needs_option else ""
