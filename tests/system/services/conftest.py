"""Fixtures for tests that run real services."""

import contextlib
from collections.abc import Callable, Iterator

import pytest

from tests.support.ports import reserve_ports
from tests.system.services.mesh import Node, create_and_start_node, stop_and_delete_node

PORT = reserve_ports(50)

NodeFactory = Callable[[str], Node]


@pytest.fixture
def make_node() -> Iterator[NodeFactory]:
    """Return a node factory that takes the probe's URL scheme. Nodes are removed after the test."""
    with contextlib.ExitStack() as stack:

        def create_and_track_node(scheme: str = "tcp") -> Node:
            # Nothing serves this URL. Services read the CRL from a file and must not depend on it.
            crl_url = f"--crl-url=http://127.0.0.1:{PORT + 3}"
            probe = f"{scheme}://127.0.0.1:{PORT}" if scheme else ""
            node = create_and_start_node(PORT, probe, crl_url)
            stack.callback(stop_and_delete_node, node)
            return node

        yield create_and_track_node
