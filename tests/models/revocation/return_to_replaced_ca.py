"""The event in which a backup is tried out beside the CA, replaces it, and is undone."""

import shutil

from broker.wire.cluster.failover import PromoteNode, PromotionAnswer
from broker.wire.ids import Service
from tests.models.revocation.mesh_changes import HEAL_MS
from tests.models.revocation.model import Run
from tests.support.mesh.backup_helpers import take_backup
from tests.support.mesh.rebuilt_mesh import OLD, RebuiltMesh, is_fenced


def return_to_replaced_ca(run: Run) -> None:
    """Restore beside the running CA, force the restore, and take the role back.

    The spare must not serve before the operator says so. What a host has seen revoked must stay
    revoked, and so must the rest if the spare returns.
    """
    cluster, rng = run.cluster, run.rng
    lan = RebuiltMesh(cluster.home, cluster.clock, cluster.nodes, has_mdns=True)
    for number, host in enumerate(lan.nodes, start=1):
        lan.move(host, f"10.1.0.{number}")
    lan.run(HEAL_MS, until=lan.has_converged)
    others = sorted(lan.nodes.keys() - {"atlas"})
    standbys = [host for host in others if lan[host].role == "standby"]
    backup = take_backup(lan["atlas"].broker)
    run.operate(lan["atlas"], rng.choice((0, 3)))
    cluster.settle()
    spare = lan.restore(backup, lan.take_image())
    real = lan[OLD]
    cluster.seed_randomness()

    lan.boot(OLD)
    poll = spare.broker.subsystems.failover.restored.poll
    lan.run(HEAL_MS, until=lambda: poll.decision_on_resuming_as_primary != "asking")
    lan.run(3_000)
    assert lan.primary() is real, "the restore took the role unasked"

    since = run.count_certificates()
    spare.ask(Service.CONSOLE, PromoteNode("ann", force=True), PromotionAnswer)
    lan.wait_until_serving(spare)
    lan.run(HEAL_MS, until=lambda: is_fenced(lan) and all(lan.follows(h, "atlas") for h in others))
    run.events += 1
    run.operate(spare, 4)
    lan.run(3_000)
    cluster.seen["cedar"] |= cluster.read_crl("atlas")
    does_spare_return = rng.random() < 0.5
    run.trace.append(f"atlas takes its role back; the spare returns: {does_spare_return}")
    if does_spare_return:
        run.operate(spare, 2)  # no host sees these
    run.mark_certificates_lost(since)
    for key in ("atlas", *standbys):
        lan[key].down = True
    lan.run(11_000)

    lan.nodes.update({"atlas": real, OLD: spare})
    lan.reclaim("atlas")
    cluster.seed_randomness()
    for key in (*standbys, *[OLD] * does_spare_return):
        lan.boot(key)

    def has_converged() -> bool:
        has_stopped = spare.down or is_fenced(lan)
        return has_stopped and all(lan.follows(host, "atlas") for host in others)

    lan.run(HEAL_MS, until=has_converged)
    lan.run(12_000)
    assert lan.primary() is real
    lan.nodes.pop(OLD).broker.ledger.close()
    shutil.rmtree(spare.broker.paths.home)
    run.events += 1
