"""The first steps of a new mesh. They are suggestions, so no problem or alert follows from them."""

from broker.common.display import backup_copies
from broker.common.units import DAY_S
from broker.server.cluster.backup import copy_status
from broker.server.engine.core.batch import Batch
from broker.server.engine.core.caller import Caller
from broker.server.engine.core.handler import handler
from broker.server.monitoring.status.state import StatusState
from broker.wire.base import Ack
from broker.wire.certificates.deployments import DeploymentReport, judge_report
from broker.wire.ids import Service
from broker.wire.monitoring import checklist as wire

LOCAL_DISMISSED = "checklist-dismissed"
NEW_FOR_S = 30 * DAY_S


@handler(by=Service.CONSOLE, reads=True)
def get_checklist(
    status: StatusState, _batch: Batch, caller: Caller, _request: wire.GetChecklist
) -> wire.ChecklistView:
    node = status.node
    ledger = status.ledger
    settings = status.settings
    mesh = node.get_mesh_row() if node.is_active_primary else None
    is_new = mesh is not None and caller.now - mesh.created_at < NEW_FOR_S
    if not is_new or ledger.get_local_value(LOCAL_DISMISSED):
        return wire.ChecklistView({})
    has_standby = len(ledger.list_ca_key_holders()) > 1
    copies = copy_status.describe(status.backups, caller.now)
    steps: dict[wire.FirstStep, bool] = {
        "service": any(_works(r) for _, row in node.deployments.items() for r in row.reports),
        "trust": bool(settings.listen.http),
        "alerts": bool(settings.notify.configured_target_names),
        "copy": has_standby or backup_copies.has_usable(copies),
    }
    return wire.ChecklistView({} if all(steps.values()) else steps)


def _works(report: DeploymentReport) -> bool:
    has_server_certificate = bool(report.serial) and not report.is_client
    return has_server_certificate and judge_report(report) in {"served", "installed"}


@handler(by=Service.CONSOLE)
def dismiss_checklist(
    _status: StatusState, batch: Batch, _caller: Caller, _request: wire.DismissChecklist
) -> Ack:
    batch.set_node_local_value(LOCAL_DISMISSED, b"1")
    return Ack()
