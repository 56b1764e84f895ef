"""Split an in-process mesh into two sides with a primary each, and merge them again."""

from dataclasses import dataclass

from broker.wire.cluster.failover import ListMergeConflictReviews, MergeConflictListView
from broker.wire.ids import Service
from tests.support.ledger.old_schema_versions import assert_ledger_intact
from tests.support.mesh.in_process_broker import InProcessBroker
from tests.support.mesh.in_process_mesh import InProcessMesh


@dataclass
class Fork:
    """A mesh whose standby birch takes over in a partition, and remains the primary afterward."""

    mesh: InProcessMesh
    sides: tuple[str, str]

    @property
    def primary(self) -> InProcessBroker:
        return self.mesh.primary().broker

    def split(self) -> tuple[InProcessBroker, InProcessBroker]:
        mesh = self.mesh
        mesh.run(5_000, until=lambda: mesh.lag("birch") == 0)
        for side in ("atlas", "dune"):
            mesh.partition("birch", side)
            mesh.partition("cedar", side)
        mesh.run(20_000, until=lambda: mesh.is_active_primary(mesh["birch"]))
        return mesh[self.sides[0]].broker, mesh[self.sides[1]].broker

    def merge(self) -> InProcessBroker:
        mesh, ledger = self.mesh, self.mesh["atlas"].broker.ledger
        mesh.cuts.clear()
        mesh.run(
            20_000,
            until=lambda: (
                mesh["atlas"].role == "standby"
                and not ledger.count_unreplicated_entries()
                and ledger.head == mesh["birch"].broker.ledger.head
                and all(row.rule != "gap" for row in ledger.reviews(100))
            ),
        )
        assert_ledger_intact(self.primary.ledger)
        return self.primary

    def list_reviews(self) -> list[tuple[str, str]]:
        view = self.primary.ask(Service.CONSOLE, ListMergeConflictReviews(), MergeConflictListView)
        assert all(review.said and review.todo for review in view.reviews)
        return sorted((review.kind, review.subject) for review in view.reviews)
