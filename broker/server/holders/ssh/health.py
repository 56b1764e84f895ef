"""Find the SSH certificates in use, those that expire soon, and a revoked user CA.

Status warnings, alerts and metrics all come from here. Nothing is scanned unless SSH is in use.
"""

from collections.abc import Iterator

from broker.common.sentences import Command
from broker.server.authority.revocation.ssh_trust import is_ssh_ca_key_revoked
from broker.server.engine.node.state import NodeState
from broker.server.ledger.queries.inventory import CertificateFilter, InventoryRow
from broker.wire.certificates.inventory import HolderKind
from broker.wire.command_spans import pack
from broker.wire.monitoring.problems import HealthProblem, Problem, ProblemCode

LISTED_MAX = 64
EXPIRY_WARNING_S = 14 * 86_400
SHORT_LIFETIME_S = 7 * 86_400
"""A user certificate with a shorter lifetime is meant to expire, and causes no warning."""


def is_ssh_in_use(node: NodeState) -> bool:
    return node.mesh_view.bundle is not None and node.mesh_view.bundle.ssh is not None


def iter_ssh_ca_warnings(node: NodeState) -> Iterator[Problem]:
    mesh = node.get_mesh_row()
    if mesh and is_ssh_in_use(node) and is_ssh_ca_key_revoked(node.ledger, mesh.pin, "user"):
        yield HealthProblem(
            ProblemCode.SSH_CA_REVOKED,
            **pack(
                text="the SSH user CA is revoked, so no certificate can log in until the CA is "
                "replaced",
                remedy=t"{Command('certmesh ca rollover start')}, then "
                t"{Command('certmesh ca rollover finish')}",
            ),
        )


def list_active_ssh_certificates(node: NodeState, usage: str, now: int) -> list[InventoryRow]:
    """Return the active SSH host or user certificates, earliest expiry first, up to a limit."""
    selection = CertificateFilter(kinds=(HolderKind(f"ssh-{usage}"),), state="active", valid_at=now)
    return node.ledger.list_certificates(selection, LISTED_MAX) if is_ssh_in_use(node) else []


def find_expiring_user_certificates(node: NodeState, now: int) -> Iterator[InventoryRow]:
    """Yield user certificates with less than two weeks and a third of their lifetime left."""
    for row in list_active_ssh_certificates(node, "user", now):
        lifetime_s = row.not_after - row.not_before
        if lifetime_s > SHORT_LIFETIME_S and row.not_after - now < min(
            EXPIRY_WARNING_S, lifetime_s / 3
        ):
            yield row
