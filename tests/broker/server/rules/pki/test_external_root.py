"""Cross-signing the mesh CA with an external root, verified with OpenSSL."""

import subprocess
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding
from msgspec.structs import replace

from broker.cli.node.external_root import cross_cert_allows_client_auth
from broker.common.certfiles.loader import load_pki_file
from broker.common.certfiles.pem import split_concatenated_der
from broker.common.clock import wall_clock_s
from broker.common.errors import FileRejectedError
from broker.server.rules.pki.authority import CreatedAuthority, create_authority, der_to_pem
from broker.server.rules.pki.cross_sign import find_earliest_not_after
from broker.server.rules.pki.csr import parse_csr
from broker.server.rules.pki.external_root import (
    build_chain_to_external_root,
    create_cross_sign_csr,
    cross_sign_mesh_root,
    get_ca_subjects_for_path_length,
    list_tls_client_compatibility_warnings,
    validate_cross_certificate,
)
from tests.support.pki.external_roots import (
    ROOT_KINDS,
    SERIALS,
    ExternalRootFiles,
    create_ca_for_chain,
    make_external_root,
)
from tests.support.pki.factories import (
    make_ca_profile,
    make_csr_der,
    make_issuer_for_ca,
    make_leaf_profile,
)
from tests.support.pki.openssl_helpers import run_command_in_directory


def can_openssl_verify_mesh_leaf(
    directory: Path, mesh_ca: CreatedAuthority, cross: bytes, trusted: str = "root.pem"
) -> bool:
    """Return whether OpenSSL can build a path from a mesh leaf to the `trusted` file."""
    issuer = make_issuer_for_ca(mesh_ca)
    now = wall_clock_s()
    profile = replace(make_leaf_profile(not_after=now + 86_400), not_before=now - 60)
    (directory / "leaf.pem").write_text(
        der_to_pem(issuer.sign_member_certificate(parse_csr(make_csr_der()), profile))
    )
    sent = (mesh_ca.issuing, *split_concatenated_der(cross))
    (directory / "sent.pem").write_text("".join(map(der_to_pem, sent)))
    (directory / "mesh.pem").write_text(der_to_pem(mesh_ca.root))
    line = f"openssl verify -CAfile {trusted} -untrusted sent.pem leaf.pem"
    done = subprocess.run(line.split(), cwd=directory, capture_output=True, check=False)
    return done.returncode == 0


@pytest.mark.parametrize(
    ("kind", "who"),
    [("RSA, any length", ""), ("one below", "GnuTLS"), ("none below", "Go and GnuTLS")],
)
def test_limited_root_path_length_warns_about_incompatible_clients(
    tmp_path: Path, kind: str, who: str
) -> None:
    warnings = " ".join(
        problem.text
        for problem in list_tls_client_compatibility_warnings(
            get_ca_subjects_for_path_length((make_external_root(tmp_path, kind).certificate,))
        )
    )
    assert (who in warnings, bool(warnings)) == (True, bool(who))


@pytest.mark.long
@pytest.mark.parametrize("kind", ROOT_KINDS)
def test_cross_signed_chain_verifies_against_external_or_mesh_root(
    tmp_path: Path, kind: str
) -> None:
    old = make_external_root(tmp_path, kind)
    chain = build_chain_to_external_root([old.certificate], old.key)
    mesh_ca = create_ca_for_chain(chain)
    cross = cross_sign_mesh_root(chain, old.key, (mesh_ca.root, mesh_ca.issuing), SERIALS)

    assert can_openssl_verify_mesh_leaf(tmp_path, mesh_ca, cross)
    assert can_openssl_verify_mesh_leaf(tmp_path, mesh_ca, cross, "mesh.pem")
    assert not can_openssl_verify_mesh_leaf(tmp_path, mesh_ca, b"")
    assert find_earliest_not_after(cross) <= find_earliest_not_after(old.certificate)


def test_cross_certificate_expiry_follows_external_root_not_issuing_ca(tmp_path: Path) -> None:
    """The cross-certificate must stay valid when the issuing CA certificate is renewed."""
    old = make_external_root(tmp_path, "one below")
    chain = build_chain_to_external_root([old.certificate], old.key)
    profile, names = (
        replace(make_ca_profile(), issuer_lifetime_s=86_400),
        get_ca_subjects_for_path_length(chain),
    )
    mesh_ca = create_authority(
        profile, now=wall_clock_s(), serials=SERIALS, root_subject=names.root
    )
    cross = cross_sign_mesh_root(chain, old.key, (mesh_ca.root, mesh_ca.issuing), SERIALS)
    assert (
        find_earliest_not_after(cross)
        == find_earliest_not_after(old.certificate)
        > find_earliest_not_after(mesh_ca.issuing)
    )


def sign_with_openssl(
    old: ExternalRootFiles, extensions: str, options: str = ""
) -> tuple[CreatedAuthority, bytes]:
    """Create a mesh CA and cross-sign its CSR with `openssl x509`. Return both."""
    mesh_ca = create_ca_for_chain((old.certificate,))
    request = x509.load_der_x509_csr(create_cross_sign_csr(mesh_ca.root, mesh_ca.root_key))
    (old.place / "ours.csr").write_bytes(request.public_bytes(Encoding.PEM))
    (old.place / "ours.ext").write_text(extensions)
    signed = run_command_in_directory(
        old.place,
        "openssl x509 -req -days 800 -in ours.csr -extfile ours.ext -CA root.pem -CAkey root.key"
        f" -CAcreateserial {options}",
    )
    return mesh_ca, load_pki_file(signed, "it").certificates[0]


@pytest.mark.long
def test_certificate_signed_by_offline_root_is_accepted(tmp_path: Path) -> None:
    old = make_external_root(tmp_path, "RSA, any length")
    usual = "basicConstraints=critical,CA:TRUE\nsubjectKeyIdentifier=hash\nkeyUsage=keyCertSign\n"
    mesh_ca, signed = sign_with_openssl(old, usual)

    ours = (mesh_ca.root, mesh_ca.issuing)
    cross, root = validate_cross_certificate([signed], [old.certificate], ours, wall_clock_s())

    assert root == old.certificate
    assert can_openssl_verify_mesh_leaf(tmp_path, mesh_ca, cross)
    # No extended key usage restricts it.
    assert cross_cert_allows_client_auth((signed,), der_to_pem(mesh_ca.root))
    with pytest.raises(FileRejectedError, match="whose certificate is missing"):
        validate_cross_certificate([signed], [], ours, wall_clock_s())


@pytest.mark.long
@pytest.mark.parametrize(
    ("extensions", "options", "expected_error"),
    [
        ("basicConstraints=CA:FALSE", "", "CA:FALSE"),
        ("basicConstraints=CA:TRUE,pathlen:0", "", "has pathlen:0"),
        ("basicConstraints=CA:TRUE\nkeyUsage=digitalSignature", "", "lacks keyCertSign"),
        ("basicConstraints=CA:TRUE\nextendedKeyUsage=emailProtection", "", "does not allow TLS"),
        ("basicConstraints=CA:TRUE\nsubjectKeyIdentifier=AB:CD", "", "subject key identifier"),
        ("basicConstraints=CA:TRUE", "-sha1", "sha1"),
    ],
)
def test_cross_certificate_with_wrong_extensions_or_hash_is_rejected(
    tmp_path: Path, extensions: str, options: str, expected_error: str
) -> None:
    old = make_external_root(tmp_path, "RSA, any length")
    mesh_ca, signed = sign_with_openssl(old, extensions, options)
    with pytest.raises(FileRejectedError, match=expected_error):
        validate_cross_certificate(
            [signed], [old.certificate], (mesh_ca.root, mesh_ca.issuing), wall_clock_s()
        )


@pytest.mark.long
def test_unparsable_or_unrelated_cross_certificate_is_rejected(tmp_path: Path) -> None:
    old = make_external_root(tmp_path, "RSA, any length")
    mesh_ca = create_ca_for_chain((old.certificate,))
    with pytest.raises(FileRejectedError, match="cannot be read"):
        validate_cross_certificate(
            [b"0\x03\x02\x01\x01"], [], (mesh_ca.root, mesh_ca.issuing), wall_clock_s()
        )
    with pytest.raises(FileRejectedError, match=r"no certificate for this mesh.*'Old'"):
        validate_cross_certificate(
            [old.certificate], [], (mesh_ca.root, mesh_ca.issuing), wall_clock_s()
        )


@pytest.mark.long
def test_external_intermediate_can_cross_sign(tmp_path: Path) -> None:
    old = make_external_root(tmp_path, "RSA, any length")
    (tmp_path / "ca.ext").write_text("basicConstraints=critical,CA:TRUE\n")
    run_command_in_directory(
        tmp_path, "openssl req -new -newkey rsa:2048 -nodes -keyout b.key -out b.csr -subj /CN=B"
    )
    signing = "-CA root.pem -CAkey root.key -extfile ca.ext -days 800"
    run_command_in_directory(tmp_path, f"openssl x509 -req -in b.csr -out b.pem {signing}")
    between, key = (load_pki_file((tmp_path / one).read_bytes(), one) for one in ("b.pem", "b.key"))
    chain = build_chain_to_external_root([*between.certificates, old.certificate], key.key())
    mesh_ca = create_ca_for_chain(chain)

    cross = cross_sign_mesh_root(chain, key.key(), (mesh_ca.root, mesh_ca.issuing), SERIALS)

    assert chain[-1] == old.certificate
    assert can_openssl_verify_mesh_leaf(tmp_path, mesh_ca, cross)


@pytest.mark.long
def test_external_chain_rejects_mismatched_key_and_non_ca_certificate(tmp_path: Path) -> None:
    old = make_external_root(tmp_path, "RSA, any length")
    run_command_in_directory(
        tmp_path,
        "openssl req -x509 -newkey rsa:2048 -nodes -keyout l.key -out l.pem -subj /CN=web"
        " -config /dev/null -addext basicConstraints=CA:FALSE",
    )
    leaf, key = (load_pki_file((tmp_path / one).read_bytes(), one) for one in ("l.pem", "l.key"))

    with pytest.raises(FileRejectedError, match="does not match 'Old'"):
        build_chain_to_external_root([old.certificate], key.key())
    with pytest.raises(FileRejectedError, match=r"'web' is not a CA.*CA:FALSE"):
        build_chain_to_external_root(leaf.certificates)
    _, signed = sign_with_openssl(old, "basicConstraints=CA:FALSE")
    with pytest.raises(FileRejectedError, match="is not a CA"):
        build_chain_to_external_root([signed])
