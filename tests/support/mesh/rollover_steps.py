"""Steps of a CA rollover on an in-process mesh, and what the nodes then serve."""

from broker.server.authority.keys import inactive_ca_keys
from broker.server.authority.keys.vault import load_ca_key_directory
from broker.server.rules.pki.authority import compute_sha256_fingerprint
from broker.wire.cluster.failover import StepDown, StepDownAnswer
from broker.wire.hosts.enrollment import (
    CACertificatesAndCRLsReply,
    GetCACertificatesAndCRLs,
)
from broker.wire.ids import Service
from tests.support.mesh.in_process_mesh import InProcessNode
from tests.support.mesh.rollover_mesh import RolloverMesh


def run_full_rollover(mesh: RolloverMesh) -> None:
    mesh.start()
    mesh.run(120_000, until=lambda: mesh.status().trusting == len(mesh.nodes))
    mesh.run(60_000, until=lambda: not mesh.status().standbys_lacking)
    mesh.finish()
    mesh.run(120_000, until=lambda: mesh.status().phase == "none")


def start_rollover(mesh: RolloverMesh) -> tuple[str, str]:
    """Start a rollover, wait until all nodes trust the new root, and return (old, new) pins."""
    old, new = mesh.pin, mesh.start().next_pin
    wait_until_rollover_can_finish(mesh)
    return old, new


def wait_until_rollover_can_finish(mesh: RolloverMesh) -> None:
    """Wait until every member trusts the new root and every standby has the new key."""

    def is_ready_to_finish() -> bool:
        view = mesh.status()
        return view.trusting == view.members and not view.standbys_lacking

    mesh.run(120_000, until=is_ready_to_finish)


def wait_until_old_ca_is_retired(mesh: RolloverMesh) -> None:
    """Wait until the old CA is retired and all running nodes have dropped its root."""
    mesh.run(120_000, until=lambda: mesh.status().phase == "none")
    pin = mesh.pin
    living = [node for node in mesh.nodes.values() if not node.down]
    mesh.run(
        90_000,
        until=lambda: all(mesh.get_trusted_root_fingerprints(node) == (pin,) for node in living),
    )
    mesh.run(
        90_000, until=lambda: all(get_trusted_root_fingerprints(node) == {pin} for node in living)
    )


def get_trusted_root_fingerprints(node: InProcessNode) -> set[str]:
    """Return the fingerprints of the roots in the trust file that the node's services use."""
    return set(node.broker.subsystems.node.own_certificate.roots)


def read_active_ca_fingerprint(node: InProcessNode) -> str:
    """Return the root fingerprint of the active CA key directory on a node's disk."""
    vault = load_ca_key_directory(node.broker.paths.authority)
    assert vault is not None
    return compute_sha256_fingerprint(vault.root)


def read_inactive_ca_fingerprints(node: InProcessNode) -> tuple[str, ...]:
    """Return the fingerprint prefixes of the inactive CA key directories on a node."""
    return inactive_ca_keys.list_fingerprint_prefixes(node.broker.paths.authority)


def switch_over_to_borea(mesh: RolloverMesh) -> None:
    mesh.run(5_000)
    mesh["atlas"].ask(Service.CONSOLE, StepDown("ann"), StepDownAnswer)
    mesh.run(30_000, until=lambda: mesh.is_active_primary(mesh["borea"]))
    mesh.run(10_000, until=lambda: mesh["atlas"].role == "standby")
    mesh.run(5_000)


def fetch_served_trust_material(node: InProcessNode) -> CACertificatesAndCRLsReply:
    """Return the certificates and CRLs that a node serves."""
    return node.ask(Service.GATEWAY, GetCACertificatesAndCRLs(), CACertificatesAndCRLsReply)
