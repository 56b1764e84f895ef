"""The default settings written for a new node."""

from broker.cli.node.options import build_default_node_settings


def test_joined_node_queues_approval_requests_by_default() -> None:
    """After a failover, a primary without `approval.decider` would deny every join."""
    assert build_default_node_settings("birch")["approval", "decider"] == "queue"
