"""The event in which a copy of the CA's disk runs at another address."""

from broker.server.cluster.failover.twin_state import CONTACT_TIMEOUT_MS
from broker.wire.cluster.failover import PromoteNode, PromotionAnswer
from broker.wire.ids import Service
from tests.models.revocation.model import Run
from tests.support.mesh.copied_mesh import COPY, CopiedMesh, find_clone_problem, is_held

NOTICE_MS = 120_000


def start_copy_of_ca(run: Run) -> None:
    """Start a copy beside the CA, apart from it, or while it is off, and then discard one of them.

    Both must report the other within two minutes. From then on only one may serve, and the terms
    must stop rising. The revocations of both must hold, also those that no member has seen.
    """
    cluster, rng = run.cluster, run.rng
    lan = CopiedMesh(cluster.home, cluster.clock, cluster.nodes, has_mdns=True)
    for number, host in enumerate(lan.nodes, start=1):
        lan.move(host, f"10.1.0.{number}")
    lan.run(NOTICE_MS, until=lan.has_converged)
    cluster.settle()
    since = run.count_certificates()
    lan.copy_disk("atlas")
    order = rng.choice(("beside", "apart", "first"))
    run.trace.append(f"a copy of atlas starts: {order}")
    _start_both(run, lan, order)
    twins = lan["atlas"], lan[COPY]
    lan.run(NOTICE_MS, until=lambda: all(map(find_clone_problem, twins)))
    _check_one_goes_on(run, lan)
    if rng.random() < 0.4:
        run.trace.append("the operator chooses the held machine")
        (held,) = filter(is_held, twins)
        held.ask(Service.CONSOLE, PromoteNode("ann", force=True), PromotionAnswer)
        lan.run(NOTICE_MS, until=lambda: any(map(is_held, twins)))
        assert not is_held(held), "the operator's choice was overruled"
        _check_one_goes_on(run, lan)
    run.mark_certificates_lost(since)
    _discard_held_machine(run, lan)


def _start_both(run: Run, lan: CopiedMesh, order: str) -> None:
    original = lan["atlas"]
    run.operate(original, 2)
    lan.run(1_000)
    if order == "apart":
        for host in list(lan.nodes):
            lan.partition(COPY, host)
    original.down = order == "first"
    copy = lan.start_copy()
    run.cluster.seed_randomness()
    lan.run(run.rng.choice((500, 8_000, 20_000)))
    assert order != "beside" or not lan.is_active_primary(copy), "the copy took the role"
    for node in filter(lan.is_active_primary, (original, copy)):
        run.events += 1  # the model tells the two apart by event, as they have one name
        run.operate(node, 4)
    lan.run(run.rng.choice((500, 3_000)))
    lan.cuts.clear()
    if original.down or run.rng.random() < 0.3:
        lan.boot("atlas")
        run.cluster.seed_randomness()


def _check_one_goes_on(run: Run, lan: CopiedMesh) -> None:
    twins = lan["atlas"], lan[COPY]
    lan.run(20_000)
    (held,) = filter(is_held, twins)
    primary = lan.primary()
    term = primary.broker.ledger.term
    run.events += 1
    run.operate(primary, 3)
    lan.run(10_000)
    assert lan.primary() is not held, "a held machine serves"
    assert lan.primary().broker.ledger.term == term, "the terms keep rising"


def _discard_held_machine(run: Run, lan: CopiedMesh) -> None:
    """Give the other machine the place of atlas in the cluster."""
    held, kept = sorted((lan["atlas"], lan.nodes.pop(COPY)), key=is_held, reverse=True)
    held.broker.ledger.close()
    lan.nodes["atlas"] = kept
    run.cluster.report_trusted_roots(kept, (run.cluster.pin,))
    lan.run(CONTACT_TIMEOUT_MS + NOTICE_MS, until=lambda: not find_clone_problem(kept))
    lan.run(NOTICE_MS, until=lan.has_converged)
