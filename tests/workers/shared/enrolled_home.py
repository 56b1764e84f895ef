"""Give a test home a certificate and a membership."""

import msgspec

from broker.common.runtime.paths import Paths
from broker.wire.node import Membership, NodeEndpoint
from tests.support.workers.small_ca import DOMAIN, SmallCA
from workers.shared.certificates.store import CertificateStore


def install_certificate_and_membership(
    paths: Paths, ca: SmallCA, endpoint: NodeEndpoint
) -> Membership:
    """Give this node a certificate and a membership."""
    store = CertificateStore(paths.certificates, "nas")
    install_new_certificate(store, ca)
    membership = Membership(
        mesh_id="01",
        mesh_name="test",
        pin=ca.pin,
        root_pem=ca.root_pem,
        host="nas",
        member_id="ab",
        server_name=f"nas.{DOMAIN}",
        primary=endpoint,
    )
    paths.membership.write_bytes(msgspec.json.encode(membership))
    return membership


def install_new_certificate(store: CertificateStore, ca: SmallCA) -> str:
    """Install a fresh certificate and return its serial."""
    return store.install(ca.sign_csr(store.prepare_csr(), "nas"), ca.issuing, ca.root).serial
