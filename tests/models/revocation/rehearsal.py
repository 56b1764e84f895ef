"""The event in which an owner rehearses a restore beside the live CA, and then discards it."""

import shutil
from contextlib import closing

from broker.common.errors import MeshError
from broker.wire.base import Reply
from broker.wire.cluster.backup import GetRestorePollPlan, TakeBackup
from broker.wire.cluster.failover import PromoteNode
from broker.wire.hosts.roster import GetTrustBundle
from broker.wire.ids import Service
from broker.wire.reasons import Reason
from tests.models.revocation.model import Run
from tests.support.mesh import rehearsal
from tests.support.mesh.backup_helpers import take_backup
from tests.support.mesh.in_process_mesh import InProcessNode

WAYS_OUT = (
    (Service.CONSOLE, PromoteNode("ann", force=True)),
    (Service.CONSOLE, TakeBackup("ann")),
    (Service.ROSTER_SYNC, GetRestorePollPlan()),
    (Service.GATEWAY, GetTrustBundle()),
)
"""To take the role, to write a backup, to call a host, and to answer one."""


def rehearse_restore(run: Run) -> None:
    """Send requests to both CAs, and reboot the rehearsal. Only the real one may act on them."""
    cluster, primary = run.cluster, run.cluster.primary()
    home, term = cluster.home / "spare", primary.broker.ledger.term
    rehearsal.restore(primary, take_backup(primary.broker), home)
    heads = set()
    for _ in range(run.rng.choice((1, 2))):
        spare = rehearsal.start(primary, home)
        with closing(spare.broker.ledger) as ledger:
            heads.add(ledger.head)
            for _ in range(3):
                run.operate(primary, 2)
                _misuse(run, spare)
                cluster.run(run.rng.choice((500, 6_000)))
                spare.tick()
            heads.add(ledger.head)
    shutil.rmtree(home)
    assert len(heads) == 1, "the rehearsal has written to its journal"
    assert cluster.is_active_primary(primary), "the real CA has stopped"
    assert primary.broker.ledger.term == term, "the real CA had to take its role again"


def _misuse(run: Run, spare: InProcessNode) -> None:
    for service, request in WAYS_OUT:
        assert _is_refused(spare, service, request), f"the rehearsal has handled {request}"
    before = (run.count_certificates(), len(run.promises))
    run.operate(spare, 3)
    assert (run.count_certificates(), len(run.promises)) == before, "the rehearsal acts as a CA"
    assert spare.broker.subsystems.authority.keys.issuer is None, "the CA key is unlocked"


def _is_refused(spare, service, request) -> bool:
    try:
        spare.ask(service, request, Reply)
    except MeshError as error:
        return error.reason == Reason.NODE_REHEARSAL
    return False
