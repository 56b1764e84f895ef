"""How each TLS library treats the name constraints and common names in the mesh's chain."""

import contextlib
import ipaddress
import socket
import ssl
import subprocess
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    NoEncryption,
    PrivateFormat,
    load_der_private_key,
)
from msgspec.structs import replace

from broker.common.certfiles.ca_certificate import has_critical_name_constraints
from broker.common.clock import wall_clock_s
from broker.server.rules.pki.authority import CreatedAuthority, der_to_pem
from broker.server.rules.pki.renew_issuer import IntermediateProfile, reissue_issuing_certificate
from broker.wire.certificates.guests import (
    AuthorizeServiceCertificate,
    GuestView,
    IssueServiceCertificate,
)
from broker.wire.hosts.renewal import RenewalAnswer
from broker.wire.ids import Service
from tests.support.mesh.ca_lifetime_helpers import issue_server_certificate, reissue_intermediate
from tests.support.mesh.failover_helpers import MakeMesh
from tests.support.mesh.first_release_home import open_second_release_mesh
from tests.support.mesh.in_process_mesh import InProcessNode, install_fake_clock
from tests.support.pki.factories import (
    create_test_ca,
    get_cached_member_key,
    make_ca_profile,
    make_csr_der,
)
from tests.support.services.chain_verifiers import (
    LIBRARIES,
    TIMEOUT_S,
    ChainVerifier,
    compile_mbed_tls_client,
)

pytestmark = [pytest.mark.long]

NAME = "broker.home.arpa"
CONNECTED, INVALID_EXTENSIONS = "0", "2562"
"""Result codes of Mbed TLS, in hex."""


@pytest.fixture(scope="module", params=LIBRARIES)
def verifier(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> ChainVerifier:
    return ChainVerifier(request.param, tmp_path_factory.mktemp("verifier"))


@pytest.fixture(scope="module")
def mbed_tls_client(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return compile_mbed_tls_client(tmp_path_factory.mktemp("mbedtls"))


@pytest.fixture
def atlas(make_mesh: MakeMesh) -> InProcessNode:
    return make_mesh()["atlas"]


def sign_without_lint(ca: CreatedAuthority, name: x509.GeneralName) -> bytes:
    """Sign a leaf for any name, which the product refuses to do."""
    now = datetime.fromtimestamp(wall_clock_s(), UTC)
    builder = x509.CertificateBuilder(
        x509.load_der_x509_certificate(ca.issuing).subject,
        x509.Name.from_rfc4514_string("O=test"),
        get_cached_member_key().public_key(),
        x509.random_serial_number(),
        now - timedelta(minutes=1),
        now + timedelta(days=1),
    ).add_extension(x509.SubjectAlternativeName([name]), critical=False)
    key = load_der_private_key(ca.issuing_key, None)
    return builder.sign(key, hashes.SHA256()).public_bytes(Encoding.DER)  # type: ignore[arg-type]  # an EC key


def add_lan_to_intermediate(ca: CreatedAuthority) -> bytes:
    profile = IntermediateProfile(("*.home.arpa", "*.lan"), ("10.0.0.0/8",), False, "")
    return reissue_issuing_certificate(
        ca.issuing, ca.root, ca.root_key, profile=profile, serial=1 << 126, now=wall_clock_s()
    )


def test_noncritical_name_constraints_are_enforced(verifier: ChainVerifier) -> None:
    ca = create_test_ca(replace(make_ca_profile(), root_kind="unlimited"), now=wall_clock_s())
    assert not has_critical_name_constraints(x509.load_der_x509_certificate(ca.issuing))
    inside, lan = (sign_without_lint(ca, x509.DNSName(name)) for name in (NAME, "web.lan"))
    address = sign_without_lint(ca, x509.IPAddress(ipaddress.ip_address("203.0.113.7")))
    reissued = add_lan_to_intermediate(ca)

    assert verifier.find_error(ca.root, inside, ca.issuing) == ""
    assert verifier.find_error(ca.root, lan, ca.issuing)
    assert verifier.find_error(ca.root, lan, reissued) == ""
    assert verifier.find_error(ca.root, address, reissued)


def test_root_name_constraints_override_a_wider_intermediate_in_all_libraries_but_java(
    verifier: ChainVerifier,
) -> None:
    """The expected results match the list of TLS clients in docs/reference/security.md."""
    ca = create_test_ca(replace(make_ca_profile(), root_kind="policy"), now=wall_clock_s())
    inside, lan = (sign_without_lint(ca, x509.DNSName(name)) for name in (NAME, "web.lan"))
    wider = add_lan_to_intermediate(ca)

    assert verifier.find_error(ca.root, inside, wider) == ""
    assert bool(verifier.find_error(ca.root, lan, wider)) == (verifier.library != "Java")


@pytest.mark.parametrize("common_name", ["10.77.0.2", "camera"])
def test_certificate_with_only_an_ip_address_san_is_accepted(
    verifier: ChainVerifier, atlas: InProcessNode, common_name: str
) -> None:
    """Without a DNS SAN, verifiers would check a common name against the DNS name constraints."""
    csr = make_csr_der(common_name=common_name, sans=[])
    issued = issue_server_certificate(atlas, "cam", "10.77.0.2", csr=csr)
    assert verifier.find_error(issued.root, issued.leaf, issued.issuing) == ""


def test_service_certificate_with_only_an_ip_address_san_is_accepted(
    verifier: ChainVerifier, atlas: InProcessNode
) -> None:
    grant = AuthorizeServiceCertificate(
        label="cam", names=("10.77.0.2",), use=None, host="atlas", operator="ann"
    )
    atlas.ask(Service.CONSOLE, grant, GuestView)
    request = IssueServiceCertificate(label="cam", csr=make_csr_der(), peer=None)
    issued = atlas.ask(Service.RENEWAL, request, RenewalAnswer).issued
    assert x509.load_der_x509_certificate(issued.leaf).subject.rfc4514_string().startswith("CN=cam")
    assert verifier.find_error(issued.root, issued.leaf, issued.issuing) == ""


def connect_with_mbed_tls(client: Path, node: InProcessNode, workdir: Path) -> str:
    """Serve a new certificate from the node, connect to it, and return the client's result code."""
    issued = issue_server_certificate(node, "broker", NAME, csr=make_csr_der())
    key = get_cached_member_key().private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    served, root = workdir / "served.pem", workdir / "root.pem"
    served.write_text(key.decode() + der_to_pem(issued.leaf) + der_to_pem(issued.issuing))
    root.write_text(der_to_pem(issued.root))
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(served)
    with socket.create_server(("127.0.0.1", 0)) as server:
        server.settimeout(TIMEOUT_S)
        command = [str(client), str(root), NAME, str(server.getsockname()[1])]
        with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
            with server.accept()[0] as plain, contextlib.suppress(OSError):
                plain.settimeout(TIMEOUT_S)
                context.wrap_socket(plain, server_side=True).close()
            return process.communicate(timeout=TIMEOUT_S)[0]


def test_mbed_tls_connects_to_new_mesh_unless_constraints_are_critical(
    mbed_tls_client: Path, atlas: InProcessNode, tmp_path: Path
) -> None:
    assert connect_with_mbed_tls(mbed_tls_client, atlas, tmp_path) == CONNECTED
    reissue_intermediate(atlas, critical=True)
    assert connect_with_mbed_tls(mbed_tls_client, atlas, tmp_path) == INVALID_EXTENSIONS


def test_mbed_tls_connects_to_mesh_of_previous_release_after_reissue(
    mbed_tls_client: Path, home: Path, tmp_path: Path
) -> None:
    with install_fake_clock() as clock:
        atlas = open_second_release_mesh(home, clock)["atlas"]
        assert connect_with_mbed_tls(mbed_tls_client, atlas, tmp_path) == INVALID_EXTENSIONS
        reissue_intermediate(atlas, critical=False)
        assert connect_with_mbed_tls(mbed_tls_client, atlas, tmp_path) == CONNECTED
