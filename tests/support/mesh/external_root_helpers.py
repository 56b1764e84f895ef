"""Create a CA under an external root, and issue from it."""

import ipaddress
from collections.abc import Iterable
from datetime import UTC, datetime, timedelta
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from msgspec.structs import replace

from broker.common.certfiles.loader import load_pki_file
from broker.common.certfiles.pem import split_concatenated_der
from broker.common.clock import wall_clock_s
from broker.common.runtime.paths import resolve_node_paths
from broker.server.rules.pki.external_root import (
    build_chain_to_external_root,
    cross_sign_mesh_root,
    require_chain_valid_at,
)
from broker.server.subcommands.create import create_mesh
from broker.wire.authority.ca import CAInfoView, CreateMeshResult, InstallCrossCertificate
from broker.wire.certificates.guests import GuestCertificateIssued, IssueGuestCertificate
from broker.wire.ids import Service
from tests.support.mesh.ca_lifetime_helpers import get_stored_ca
from tests.support.mesh.in_process_broker import PASSPHRASE, make_broker_settings, make_csr
from tests.support.mesh.in_process_mesh import InProcessNode
from tests.support.mesh.mesh_params import create_mesh_params

ROOT_KEY = ec.generate_private_key(ec.SECP256R1())
ROOT_KEY_DER = ROOT_KEY.private_bytes(Encoding.DER, PrivateFormat.PKCS8, NoEncryption())
CA = x509.BasicConstraints(ca=True, path_length=None)
NO_IPV4 = x509.NameConstraints(None, [x509.IPAddress(ipaddress.ip_network("0.0.0.0/0"))])


def make_root(
    extensions: Iterable[x509.ExtensionType] = (CA,), days: tuple[int, int] = (-400, 900)
) -> bytes:
    name = x509.Name.from_rfc4514_string("CN=Old-Root,O=Home")
    begin, end = (
        datetime.fromtimestamp(wall_clock_s(), UTC) + timedelta(days=offset) for offset in days
    )
    builder = x509.CertificateBuilder(name, name, ROOT_KEY.public_key(), 1, begin, end)
    for extension in extensions:
        builder = builder.add_extension(extension, critical=True)
    return builder.sign(ROOT_KEY, hashes.SHA256()).public_bytes(Encoding.DER)


def init_under_root(
    home: Path, root: bytes, key: bytes = ROOT_KEY_DER, domains: tuple[str, ...] = ()
) -> CreateMeshResult:
    """Do what `certmesh init --root` does with the contents of a root file."""
    settings = make_broker_settings()
    params = replace(
        create_mesh_params("home", PASSPHRASE, settings=settings),
        outside=load_pki_file(root, "old.crt").chain(),
        outside_key=key,
        domains=domains,
    )
    return create_mesh(settings, resolve_node_paths(home / "certmesh.toml", settings), params)


def install_root(node: InProcessNode, *chain: bytes, key: bytes = ROOT_KEY_DER) -> CAInfoView:
    """Do what `certmesh ca install --root --root-key` does."""
    vault, known = get_stored_ca(node), build_chain_to_external_root(chain, key)
    require_chain_valid_at(known, wall_clock_s())
    cross = cross_sign_mesh_root(known, key, (vault.root, vault.issuing), (5, 6))
    request = InstallCrossCertificate(split_concatenated_der(cross), known, "ann")
    return node.ask(Service.CONSOLE, request, CAInfoView)


def issue(node: InProcessNode, label: str, *names: str) -> GuestCertificateIssued:
    request = IssueGuestCertificate(label, make_csr(label), names, None, 0, "csr", "ann")
    return node.ask(Service.CONSOLE, request, GuestCertificateIssued)
