"""Helpers that run a mesh for simulated years and verify its certificates with openssl."""

import subprocess
from pathlib import Path
from typing import Any

from broker.common.clock import wall_clock_s
from broker.server.authority.keys.vault import StoredCA
from broker.server.rules.pki.authority import der_to_pem
from broker.server.rules.pki.cross_sign import find_earliest_not_after
from broker.wire.authority.ca import CAInfoView, ReissueIssuingCertificate, RenewIssuingCertificate
from broker.wire.certificates.guests import GuestCertificateIssued, IssueGuestCertificate
from broker.wire.hosts.enrollment import (
    CACertificatesAndCRLsReply,
    GetCACertificatesAndCRLs,
    IssuedCertificateChain,
)
from broker.wire.ids import Service
from tests.support.mesh.deferred_replies import wait_for_deferred_reply
from tests.support.mesh.in_process_broker import PASSPHRASE, make_broker_settings, make_csr
from tests.support.mesh.in_process_mesh import FakeClock, InProcessMesh, InProcessNode
from tests.support.mesh.rollover_mesh import RolloverMesh
from workers.shared.certificates.pem import encode_crl_pem

DAY_S = 86_400


def create_default_mesh(home: Path, clock: FakeClock) -> RolloverMesh:
    """Return a mesh with primary `atlas`, standby `borea` and member `pi`."""
    mesh = RolloverMesh.begin(home, clock, "borea", "pi", policy={"leaf_lifetime": "360d"})
    mesh.nominate_standby("borea")
    return mesh


def create_mesh_with_two_year_ca(home: Path, clock: FakeClock) -> RolloverMesh:
    """Return a mesh whose intermediate CA is valid for two years, as in earlier releases."""
    sections = {"policy": {"leaf_lifetime": "180d"}, "ca": {"issuer_lifetime": "730d"}}
    mesh = RolloverMesh.begin(home, clock, "borea", "pi", **sections)
    mesh.nominate_standby("borea")
    restart_with_default_ca_settings(mesh)
    return mesh


def restart_with_default_ca_settings(mesh: InProcessMesh) -> None:
    """Restart every node with the default `[ca]` settings instead of the test's overrides."""
    mesh.sections.pop("ca", None)
    for number, node in enumerate(mesh.nodes.values(), start=1):
        node.broker.settings = make_broker_settings(**mesh._settings_for_host(node.host, number))
        if isinstance(mesh, RolloverMesh):
            mesh.restart_node(node)
        else:
            node.restart()
    mesh.run(20_000, until=lambda: mesh.is_active_primary(mesh["atlas"]))
    mesh.run(5_000)


def get_stored_ca(node: InProcessNode) -> StoredCA:
    """Return the node's active CA certificates and encrypted keys."""
    vault = node.broker.subsystems.authority.keys.vault
    assert vault is not None
    return vault


def issuing_ca_not_after(node: InProcessNode) -> int:
    """Return the expiry time of the node's issuing CA certificate."""
    return find_earliest_not_after(get_stored_ca(node).issuing)


def renew_issuing_ca_certificate(node: InProcessNode, passphrase: str = PASSPHRASE) -> CAInfoView:
    """Do the equivalent of `certmesh ca renew` on a node."""
    return wait_for_deferred_reply(
        node.broker, RenewIssuingCertificate(passphrase.encode(), "ann"), CAInfoView
    )


def reissue_intermediate(
    node: InProcessNode, passphrase: str = PASSPHRASE, **options: Any
) -> CAInfoView:
    """Do the equivalent of `certmesh ca reissue` on a node."""
    request = ReissueIssuingCertificate(passphrase.encode(), "ann", **options)
    return wait_for_deferred_reply(node.broker, request, CAInfoView)


def issue_server_certificate(
    node: InProcessNode, label: str, *names: str, csr: bytes = b""
) -> IssuedCertificateChain:
    """Do the equivalent of `certmesh device sign` on a node."""
    request = IssueGuestCertificate(label, csr or make_csr(label), names, None, 0, "csr", "ann")
    return node.ask(Service.CONSOLE, request, GuestCertificateIssued).issued


def advance_one_renewal_cycle(mesh: RolloverMesh) -> None:
    """Skip 7/9 of the leaf certificate lifetime, then run until every node has renewed."""
    mesh_row = mesh.primary().broker.ledger.mesh()
    assert mesh_row is not None
    stride_s = mesh_row.policy.leaf_lifetime_s * 7 // 9
    mesh.clock.advance(stride_s * 1000)
    soon = wall_clock_s() + stride_s

    def all_renewed() -> bool:
        end = min(soon, issuing_ca_not_after(mesh["atlas"]) - 1)
        return all(node.peer.not_after >= end for node in mesh.nodes.values() if not node.down)

    mesh.run(300_000, until=all_renewed)


def get_openssl_verify_errors(mesh: RolloverMesh, host: str, directory: Path) -> str:
    """Return the errors from `openssl verify` for a host's certificate, or "" if it is valid.

    It is verified twice: against the root alone, and against the CA and CRL files that certmesh
    installs for services.
    """
    issued = mesh.issued[host]
    trust = mesh.primary().ask(
        Service.CONSOLE, GetCACertificatesAndCRLs(), CACertificatesAndCRLsReply
    )
    crls = "".join(map(encode_crl_pem, (trust.crl, trust.root_crl)))
    files = {
        "root.pem": der_to_pem(issued.root),
        "sent.pem": der_to_pem(issued.issuing),
        "leaf.pem": der_to_pem(issued.leaf),
        "ca.pem": der_to_pem(trust.issuing) + der_to_pem(trust.root),
        "crl.pem": crls,
    }
    for name, text in files.items():
        (directory / name).write_text(text)
    verify = (
        "openssl",
        "verify",
        "-x509_strict",
        "-attime",
        str(wall_clock_s()),
        "-untrusted",
        "sent.pem",
    )
    with_crls = ("-CAfile", "ca.pem", "-crl_check_all", "-CRLfile", "crl.pem")
    errors = ""
    for options in (("-CAfile", "root.pem"), with_crls):
        done = subprocess.run(
            [*verify, *options, "leaf.pem"],
            cwd=directory,
            capture_output=True,
            text=True,
            check=False,
            timeout=20,
        )
        errors += done.stderr if done.returncode else ""
    return errors
