"""Helpers that cross-sign an in-process broker's CA with an external root."""

from broker.common.certfiles.pem import split_concatenated_der
from broker.server.rules.pki.external_root import build_chain_to_external_root, cross_sign_mesh_root
from broker.wire.authority.ca import CAInfoView, InstallCrossCertificate
from broker.wire.ids import Service
from tests.support.mesh.in_process_broker import InProcessBroker
from tests.support.pki.external_roots import ExternalRootFiles

SERIALS = (1 << 126, 1 << 125)


def cross_sign_with_external_root(
    broker: InProcessBroker, old: ExternalRootFiles
) -> tuple[bytes, ...]:
    """Cross-sign the broker's active CA with the external root and return the certificates."""
    vault = broker.subsystems.authority.keys.vault
    assert vault is not None
    chain = build_chain_to_external_root([old.certificate], old.key)
    return split_concatenated_der(
        cross_sign_mesh_root(chain, old.key, (vault.root, vault.issuing), SERIALS)
    )


def install_cross_certificates(
    broker: InProcessBroker, certificates: tuple[bytes, ...], old: ExternalRootFiles
) -> CAInfoView:
    """Install certificates signed by the external root on the primary."""
    request = InstallCrossCertificate(certificates, (old.certificate,), "ann")
    return broker.ask(Service.CONSOLE, request, CAInfoView)
