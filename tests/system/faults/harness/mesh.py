"""A real mesh of one to three nodes under supervisord: a primary, a standby and a member.

Each node listens on its own loopback address but advertises a different one, where a `TCPProxy`
forwards to it. Traffic between nodes can therefore be cut or delayed, while the workload clients
connect to the nodes directly.

Call `SupervisedMesh.create`, poll `find_unhealthy_reason` to wait for convergence, and always call
`remove`.
"""

import contextlib
import os
import signal
import ssl
from collections.abc import Callable, Mapping
from dataclasses import dataclass, fields
from pathlib import Path

import msgspec

from broker.common.runtime.paths import Paths, resolve_node_paths
from broker.common.settings.loading import load_settings
from broker.wire.node import Membership, NodeView, StatusView
from tests.support.faults.real_node import RealNode
from tests.support.polling import eventually
from tests.system.faults.harness.http_probe import HTTPRequest, HTTPTarget, send_request
from tests.system.faults.harness.ledger_snapshot import count_unmerged_rows
from tests.system.faults.harness.tcp_proxy import TCPProxy
from workers.shared.certificates.root import load_pinned_root_der

NAMES = ("atlas", "birch", "cedar")
STANDBYS = 1
SETTINGS = (
    'failover.tick="500ms"',
    'failover.grace="5s"',
    'failover.stagger="1s"',
    'broker.worker_dead_after="6s"',
    'renewal.attempt_every="0s"',
)
START_S = 120.0


def _get_empty_environment(_name: str) -> Mapping[str, str]:
    return {}


@dataclass(frozen=True)
class ProxiedNode(RealNode):
    """A mesh node, with the TCP proxies through which other nodes reach it."""

    proxies: tuple[TCPProxy, ...] = ()

    @property
    def paths(self) -> Paths:
        """The paths of the node's files."""
        file = self.home / "certmesh.toml"
        return resolve_node_paths(file, load_settings(file))

    def fetch_from_admin_api[T: msgspec.Struct](self, path: str, kind: type[T]) -> T | None:
        """GET `path` from the node's admin API; return None if the request fails."""
        reply = send_request(self.console(), HTTPRequest("GET", path))
        return msgspec.json.decode(reply.text, type=kind) if reply.outcome == "done" else None

    def console(self) -> HTTPTarget:
        """Return a target for the node's admin API socket."""
        return HTTPTarget(self.name, path=self.home / "run" / "api.sock")

    def processes(self) -> dict[int, str]:
        """Return pid and command line of every process of this node, supervisord included."""
        home_prefix, found = str(self.home).encode() + b"/", {}
        for entry in Path("/proc").iterdir():
            if not entry.name.isdigit():
                continue
            with contextlib.suppress(OSError):
                line = (entry / "cmdline").read_bytes()
                if home_prefix in line and (b"supervisord" in line or b"certmesh.toml" in line):
                    found[int(entry.name)] = line.replace(b"\0", b" ").decode(errors="replace")
        return found

    def kill_all_processes(self) -> None:
        """SIGKILL supervisord and all its children, and wait until they are gone."""
        pids = sorted(self.processes())
        for pid in pids:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        eventually(lambda: not self.processes())


@dataclass(frozen=True)
class SupervisedMesh:
    """A mesh of real nodes running under supervisord. The first node is the initial primary."""

    nodes: tuple[ProxiedNode, ...]

    @classmethod
    def create(
        cls,
        size: int,
        port: int,
        *more: str,
        inside: Callable[[str], Mapping[str, str]] = _get_empty_environment,
    ) -> SupervisedMesh:
        """Create and start a mesh of `size` nodes, and wait until it is healthy.

        Args:
            size: 1 to 3; the second node becomes a standby and the third stays a member.
            port: Enrollment port of every node; the mesh port is the next one.
            more: Extra settings for every node.
            inside: Returns extra environment variables for the node with the given name.
        """
        settings = (*SETTINGS, *more)
        nodes: list[ProxiedNode] = []
        try:
            node_settings = (*settings, *_advertised_address_setting(0))
            founder = RealNode.create(port, *node_settings, environment=inside(NAMES[0]))
            nodes.append(_make_proxied_node(founder, 0))
            founder.certmesh("up")
            for number in range(1, size):
                name, address = NAMES[number], f"127.0.0.{1 + number}"
                node_settings = (*settings, *_advertised_address_setting(number))
                joined = founder.enroll_new_node(
                    name, address, *node_settings, environment=inside(name)
                )
                nodes.append(_make_proxied_node(joined, number))
                joined.certmesh("up")
            for node in nodes[1 : 1 + STANDBYS]:
                founder.certmesh("standby", "nominate", node.name, "--wait", "60s")
            mesh = cls(tuple(nodes))
            eventually(lambda: _assert_no_problem(mesh.find_unhealthy_reason()), within_s=START_S)
        except BaseException:
            for node in nodes:
                _remove_node_and_proxies(node)
            raise
        return mesh

    @property
    def root(self) -> bytes:
        """The root certificate (DER)."""
        return load_pinned_root_der(self.membership)

    @property
    def membership(self) -> Membership:
        """The membership record of the first node."""
        raw = self.nodes[0].paths.membership.read_bytes()
        return msgspec.json.decode(raw, type=Membership)

    @property
    def ca_key_holder_nodes(self) -> tuple[ProxiedNode, ...]:
        """The nodes that can be primary."""
        return self.nodes[: 1 + STANDBYS]

    def get_enrollment_target(self, node: ProxiedNode) -> HTTPTarget:
        """Return a target for a node's enrollment port that trusts the pinned root."""
        name = f"{node.name}.{self.domain}"
        return HTTPTarget(
            node.name, (node.address, node.port), ssl.create_default_context(cadata=self.root), name
        )

    @property
    def domain(self) -> str:
        """The mesh's DNS domain."""
        return self.membership.server_name.partition(".")[2]

    def fetch_node_views(self) -> dict[str, NodeView | None]:
        """Return each node's `NodeView` by name, or None for a node that does not respond."""
        return {node.name: node.fetch_from_admin_api("/v1/node", NodeView) for node in self.nodes}

    def find_unhealthy_reason(self) -> str:
        """Return why the mesh is not healthy, or an empty string if it is.

        Healthy means one primary that all nodes follow, standbys that have its whole journal, the
        same trust bundle everywhere, no merge in progress, and no warnings on any node.
        """
        views = self.fetch_node_views()
        if silent := [name for name, view in views.items() if view is None]:
            return f"no answer from {', '.join(silent)}"
        known = {name: view for name, view in views.items() if view is not None}
        return (
            describe_node_disagreement(known)
            or self._find_pending_merge()
            or self._first_status_warning()
        )

    def _find_pending_merge(self) -> str:
        """A former primary's journal already matches while its own rows are still set aside."""
        for node in self.ca_key_holder_nodes:
            if count := count_unmerged_rows(node.paths.ledger):
                return f"{node.name} has {count} rows to merge"
        return ""

    def _first_status_warning(self) -> str:
        for node in self.nodes:
            status = node.fetch_from_admin_api("/v1/status", StatusView)
            if status is None:
                return f"{node.name} returned no status"
            if status.warnings:
                return f"{node.name} warns: {status.warnings[0]}"
        return ""

    def stop_and_delete_nodes(self) -> None:
        """Stop all nodes and delete their homes."""
        for node in reversed(self.nodes):
            _remove_node_and_proxies(node)


def describe_node_disagreement(views: Mapping[str, NodeView]) -> str:
    """Return how the nodes disagree on primary, bundle or journal; empty if they agree."""
    leading = [name for name, view in views.items() if view.role == "primary"]
    if len(leading) != 1:
        return f"primaries: {leading}"
    (leader,) = leading
    first = views[leader]
    if first.phase != "serving" or first.powers != "full":
        return f"{leader} is {first.phase}, powers {first.powers}"
    for name, view in views.items():
        followed = view.mesh.primary.host if view.mesh and view.mesh.primary else "nobody"
        if followed != leader:
            return f"{name} follows {followed}, not {leader}"
        if (view.bundle_term, view.bundle_sequence) != (first.bundle_term, first.bundle_sequence):
            return f"{name} has bundle {view.bundle_sequence}, {leader} {first.bundle_sequence}"
        if view.role == "standby" and (view.term, view.sequence) != (first.term, first.sequence):
            return f"{name} has row {view.sequence}, {leader} row {first.sequence}"
    return ""


def _assert_no_problem(reason: str) -> bool:
    if reason:
        raise AssertionError(reason)
    return True


def _advertised_address_setting(number: int) -> tuple[str, ...]:
    return (f'node.addresses=["127.0.1.{1 + number}"]',)


def _make_proxied_node(real_node: RealNode, number: int) -> ProxiedNode:
    ports = (real_node.port, real_node.port + 1)
    proxies = tuple(
        TCPProxy((f"127.0.1.{1 + number}", port), (f"127.0.0.{1 + number}", port)) for port in ports
    )
    field_values = {field.name: getattr(real_node, field.name) for field in fields(RealNode)}
    return ProxiedNode(**field_values, proxies=proxies)


def _remove_node_and_proxies(node: ProxiedNode) -> None:
    node.stop_and_delete()
    for proxy in node.proxies:
        proxy.close()
