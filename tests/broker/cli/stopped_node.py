"""Builds a complete stopped node with a real CA, ledger and valid certificate."""

import secrets
from pathlib import Path

from broker.common.clock import wall_clock_s
from broker.common.runtime.paths import Paths
from broker.server.rules.pki.csr import parse_csr
from broker.server.rules.pki.profile import LeafProfile
from tests.support.mesh.failover_drill_helpers import FailoverDrillTestMesh
from workers.shared.certificates.store import CertificateStore

HOST = "atlas"
LIFETIME_S = 29 * 86_400
SAN = "atlas.home.internal"


def create_stopped_node(home: Path) -> Paths:
    """Create the primary of a small mesh in `home`, configured to listen on any free ports."""
    mesh = FailoverDrillTestMesh.create_with_members(home)
    settings = mesh.paths.settings
    quiet = settings.read_text().replace(":7642", ":0").replace(":7643", ":0")
    settings.write_text(quiet.replace("[listen]\n", '[listen]\nmetrics = ""\n'))
    for directory in (mesh.paths.run, mesh.paths.log):
        directory.chmod(0o700)
    install_certificate(mesh)
    return mesh.paths


def install_certificate(mesh: FailoverDrillTestMesh, age_s: int = 60) -> None:
    """Issue a certificate from the node's CA and install it in the certificate store."""
    issuer, store = mesh.load_issuer(), CertificateStore(mesh.paths.certificates, HOST, keep=3)
    not_before = wall_clock_s() - age_s
    profile = LeafProfile(
        serial=1 << 126 | secrets.randbits(126),
        host=HOST,
        sans=(SAN,),
        not_before=not_before,
        not_after=not_before + LIFETIME_S,
        mesh_id="ab" * 16,
        member_id="cd" * 16,
    )
    leaf = issuer.sign_member_certificate(parse_csr(store.prepare_csr((SAN,))), profile)
    store.install(leaf, issuer.issuing_der, issuer.root_der)
