"""An imported external root CA either works for a real TLS client or is rejected with a reason."""

from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from msgspec.structs import replace

from broker.common.certfiles.loader import load_pki_file
from broker.common.certfiles.pem import split_concatenated_der
from broker.common.certfiles.x509_fields import load_third_party_certificate
from broker.common.clock import wall_clock_s
from broker.common.errors import FileRejectedError
from broker.server.rules.pki.external_constraints import ExternalChain
from broker.server.rules.pki.external_root import cross_sign_mesh_root
from broker.server.rules.pki.renew_issuer import IntermediateProfile, reissue_issuing_certificate
from broker.wire.certificates.guests import GuestCertificateIssued, IssueGuestCertificate
from broker.wire.ids import Service
from tests.support.mesh.ca_lifetime_helpers import reissue_intermediate
from tests.support.mesh.external_root_helpers import (
    CA,
    NO_IPV4,
    ROOT_KEY,
    ROOT_KEY_DER,
    init_under_root,
    install_root,
    issue,
    make_root,
)
from tests.support.mesh.failover_helpers import MakeMesh
from tests.support.mesh.in_process_mesh import InProcessNode
from tests.support.pki.external_roots import create_ca_for_chain
from tests.support.pki.factories import make_csr_der
from tests.support.pki.openssl_helpers import run_command_in_directory
from tests.support.services.chain_verifiers import ChainVerifier

pytestmark = pytest.mark.long

ONLY_LAN = x509.NameConstraints([x509.DNSName(".lan")], None)
ONLY_ACME_CORP = x509.NameConstraints(
    [x509.DirectoryName(x509.Name.from_rfc4514_string("O=Acme"))], None
)
UNKNOWN = x509.UnrecognizedExtension(x509.ObjectIdentifier("1.2.3.4"), b"\5\0")


def find_client_error(
    workdir: Path, root: bytes, reply: GuestCertificateIssued, library: str = "OpenSSL"
) -> str:
    served = (reply.issued.leaf, reply.issued.issuing, *split_concatenated_der(reply.issued.cross))
    return ChainVerifier(library, workdir).find_error(root, *served)


@pytest.fixture
def atlas(make_mesh: MakeMesh) -> InProcessNode:
    return make_mesh()["atlas"]


@pytest.mark.parametrize(
    ("root", "cause"),
    [
        (make_root(days=(-400, -1)), "is valid only from"),
        (make_root(days=(1, 900)), "is valid only from"),
        (make_root(days=(-400, 10)), "sooner than a new certificate"),
        (make_root([UNKNOWN]), "no basicConstraints"),
        (make_root([CA, ONLY_LAN]), "permit none of this mesh's domains"),
        (make_root([CA, ONLY_ACME_CORP]), "permitted subtree violation"),
        (make_root([CA, UNKNOWN]), "unhandled critical extension"),
        (make_root([CA, x509.ExtendedKeyUsage([x509.OID_CLIENT_AUTH])]), "lacks serverAuth"),
        (make_root().replace(b"\x0c\x08Old-Root", b"\x13\x08Old_Root"), "string encoding"),
        (make_root().replace(b"\x0c\x08Old-Root", b"\x14\x08Old-R\xf6ot"), "string encoding"),
        (
            make_root().replace(b"\x55\x04\x0a\x0c\x04", b"\x55\x04\x06\x13\x04"),
            "subject or issuer",
        ),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_unusable_root_is_rejected_with_its_cause(home: Path, root: bytes, cause: str) -> None:
    with pytest.raises(FileRejectedError, match=cause):
        init_under_root(home, root)
    assert not (home / "ca").exists()


def create_root_with_openssl(directory: Path, *lines: str) -> tuple[bytes, bytes]:
    for line in lines:
        run_command_in_directory(directory, f"openssl {line}")
    root, key = (
        load_pki_file((directory / name).read_bytes(), name) for name in ("r.crt", "r.key")
    )
    return root.certificates[0], key.key()


NEW = "req -new -nodes -config /dev/null -subj /CN=Old -keyout r.key"
SELF_SIGNED = f"{NEW} -x509 -days 900 -out r.crt -addext basicConstraints=critical,CA:TRUE"


def test_root_with_rsa_pss_key_is_rejected(home: Path, tmp_path: Path) -> None:
    root, key = create_root_with_openssl(tmp_path, f"{SELF_SIGNED} -newkey rsa-pss")
    with pytest.raises(FileRejectedError, match="RSA-PSS key"):
        init_under_root(home, root, key)


@pytest.mark.parametrize(
    "lines",
    [
        (
            f"{NEW} -newkey rsa:2048 -out r.csr",
            "x509 -req -in r.csr -signkey r.key -days 900 -out r.crt",
        ),
        (f"{SELF_SIGNED} -newkey rsa:2048 -set_serial 0 -sha1",),
        (f"{SELF_SIGNED} -newkey rsa:2048 -sigopt rsa_padding_mode:pss",),
    ],
    ids=["version 1", "serial 0 and SHA-1", "PSS signature"],
)
def test_legacy_style_external_root_installs_and_verifies_issued_certificates(
    make_mesh: MakeMesh, tmp_path: Path, lines: tuple[str, ...]
) -> None:
    root, key = create_root_with_openssl(tmp_path, *lines)
    mesh = make_mesh()
    not_before = load_third_party_certificate(root).not_valid_before_utc.timestamp()
    mesh.run(240_000, until=lambda: wall_clock_s() >= not_before)
    atlas = mesh["atlas"]
    assert install_root(atlas, root, key=key).warnings == ()
    assert find_client_error(tmp_path, root, issue(atlas, "tv", "tv.home.arpa")) == ""


def test_init_under_constrained_root_warns_about_names_outside_its_constraints(home: Path) -> None:
    (warning,) = init_under_root(home, make_root([CA, ONLY_LAN]), domains=("lan",)).warnings
    assert "every host's own" in warning
    assert "*.internal" in warning
    assert "*.lan" not in warning


@pytest.mark.parametrize(
    ("constraints", "outside"), [(ONLY_LAN, "nas.home.arpa"), (NO_IPV4, "10.0.0.7")]
)
def test_certificate_outside_the_roots_constraints_is_issued_with_a_warning(
    atlas: InProcessNode, tmp_path: Path, constraints: x509.NameConstraints, outside: str
) -> None:
    root = make_root([CA, constraints])
    reissue_intermediate(atlas, domains=("lan",))
    assert install_root(atlas, root).warnings

    good, bad = issue(atlas, "tv", "tv.lan"), issue(atlas, "nas", "nas.lan", outside)

    assert (good.warnings, find_client_error(tmp_path, root, good)) == ((), "")
    assert outside in bad.warnings[0]
    assert "subtree violation" in find_client_error(tmp_path, root, bad)


def test_root_dns_constraints_allow_ip_only_certificate_and_warn_on_wider_reissue(
    atlas: InProcessNode, tmp_path: Path
) -> None:
    root = make_root([CA, ONLY_LAN])
    reissue_intermediate(atlas, domains=("lan",))
    install_root(atlas, root)
    csr = make_csr_der(common_name="10.0.0.7", sans=[])
    request = IssueGuestCertificate("cam", csr, ("10.0.0.7",), None, 0, "csr", "ann")
    reply = atlas.ask(Service.CONSOLE, request, GuestCertificateIssued)
    assert find_client_error(tmp_path, root, reply) == ""
    assert "*.fritz.box" in reissue_intermediate(atlas, domains=("fritz.box",)).warnings[0]


def test_reissue_under_external_root_needs_no_new_cross_signature(
    atlas: InProcessNode, tmp_path: Path
) -> None:
    root = make_root()
    install_root(atlas, root)
    assert reissue_intermediate(atlas, domains=("lan",)).warnings == ()
    assert find_client_error(tmp_path, root, issue(atlas, "tv", "tv.lan")) == ""


def test_reissue_warns_until_the_intermediates_own_cross_certificate_is_replaced() -> None:
    """A root with path length 1 cross-signs the intermediate directly, so a reissue affects it."""
    root = make_root([x509.BasicConstraints(ca=True, path_length=1)])
    ca = create_ca_for_chain((root,))
    profile = IntermediateProfile(("*.lan",), (), False, "http://ca.lan")
    reissued = reissue_issuing_certificate(
        ca.issuing, ca.root, ca.root_key, profile=profile, serial=1, now=1
    )
    stale, fresh = (
        cross_sign_mesh_root((root,), ROOT_KEY_DER, (ca.root, issuing), (5, 6))
        for issuing in (ca.issuing, reissued)
    )
    (warning,) = ExternalChain(stale, root).iter_warnings(["*.lan"], "home.lan", reissued)
    assert "certmesh ca install" in warning.text
    assert warning.code == "cross_signature.old_constraints"
    assert not list(ExternalChain(fresh, root).iter_warnings(["*.lan"], "home.lan", reissued))
    assert b"http://" not in fresh


def test_cross_signing_by_an_external_intermediate_warns_about_gnutls_clients(
    atlas: InProcessNode, tmp_path: Path
) -> None:
    root, key = make_root(), ec.generate_private_key(ec.SECP256R1())
    parent = x509.load_der_x509_certificate(root)
    builder = x509.CertificateBuilder(
        parent.subject,
        x509.Name.from_rfc4514_string("CN=Old-Intermediate"),
        key.public_key(),
        2,
        parent.not_valid_before_utc,
        parent.not_valid_after_utc,
    ).add_extension(CA, critical=True)
    between = builder.sign(ROOT_KEY, hashes.SHA256()).public_bytes(Encoding.DER)
    key_der = key.private_bytes(Encoding.DER, PrivateFormat.PKCS8, NoEncryption())

    (warning,) = install_root(atlas, between, root, key=key_der).warnings

    assert warning.startswith("GnuTLS")
    reply = issue(atlas, "tv", "tv.home.arpa")
    short = replace(reply, issued=replace(reply.issued, cross=b""))
    assert find_client_error(tmp_path, root, reply, "GnuTLS") == ""
    assert find_client_error(tmp_path, reply.issued.root, short, "GnuTLS") == ""
