"""Expire the primary's lease in a shared PostgreSQL ledger."""

from tests.support.postgres_cluster import PostgresCluster


def expire_leader_lease(cluster: PostgresCluster) -> None:
    """Expire the leader lease in the database."""
    past = "clock_timestamp() - interval '1 minute'"
    cluster.run_sql(f"UPDATE certmesh.lease SET ends_at = {past}", "mesh")  # noqa: S608 (constant SQL)
