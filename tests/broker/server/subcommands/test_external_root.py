"""Cross-signing by roots that other CA tools created, so that existing devices keep working."""

from pathlib import Path

import pytest
from msgspec.structs import replace

from broker.cli.node.external_root import (
    cross_cert_allows_client_auth,
    load_external_root,
    write_cross_sign_csr,
)
from broker.common.certfiles.loader import load_pki_file
from broker.common.certfiles.pem import split_concatenated_der
from broker.common.clock import wall_clock_s
from broker.common.errors import FileRejectedError
from broker.server.rules.pki.authority import compute_sha256_fingerprint, der_to_pem
from broker.server.rules.pki.csr import parse_csr
from broker.server.rules.pki.external_root import validate_cross_certificate
from tests.support.mesh.failover_drill_helpers import PASSPHRASE, FailoverDrillTestMesh
from tests.support.pki.factories import make_csr_der, make_leaf_profile
from tests.support.services.third_party_ca import (
    SOURCES,
    ThirdPartyCA,
    create_third_party_ca,
    run_ca_tool,
)

VERIFY = ("openssl", "verify", "-untrusted", "sent.pem", "-CAfile")


class NonInteractivePrompt:
    """A prompt for a scripted run, with no user to answer questions."""

    yes = False
    is_interactive = False


@pytest.fixture(params=SOURCES)
def old_ca(request: pytest.FixtureRequest, tmp_path: Path) -> ThirdPartyCA:
    """An existing CA created by each of the supported tools."""
    return create_third_party_ca(request.param, tmp_path)


def external_root_arguments(ca: ThirdPartyCA) -> tuple[str, str, str]:
    """Return the CA's certificate, key and password file paths as `init` receives them."""
    return str(ca.root), str(ca.key), str(ca.password or "")


def verify_server_chain(
    mesh: FailoverDrillTestMesh, cross: bytes, directory: Path, *trusted: Path
) -> None:
    """Verify a mesh server chain with OpenSSL against each `trusted` root separately."""
    issuer, now = mesh.load_issuer(), wall_clock_s()
    profile = replace(make_leaf_profile(not_after=now + 86_400), not_before=now - 60)
    (directory / "leaf.pem").write_text(
        der_to_pem(issuer.sign_member_certificate(parse_csr(make_csr_der()), profile))
    )
    (directory / "sent.pem").write_text(
        "".join(map(der_to_pem, (issuer.issuing_der, *split_concatenated_der(cross))))
    )
    for file in trusted:
        run_ca_tool(directory, *VERIFY, str(file), "-purpose", "sslserver", "leaf.pem")


@pytest.mark.long
def test_member_certificate_verifies_against_either_external_or_mesh_root(
    home: Path, old_ca: ThirdPartyCA, tmp_path: Path
) -> None:
    mesh = FailoverDrillTestMesh.create(
        home,
        outside=load_external_root(
            NonInteractivePrompt(), *external_root_arguments(old_ca), needs_key=True
        ),
    )
    root = mesh.load_issuer().root_der
    ledger = mesh.open()
    external_root = ledger.get_external_root(compute_sha256_fingerprint(root))
    ledger.close()
    assert external_root is not None
    (tmp_path / "mesh.pem").write_text(der_to_pem(root))
    verify_server_chain(mesh, external_root.cross, tmp_path, old_ca.root, tmp_path / "mesh.pem")
    as_client = ("-purpose", "sslclient", "leaf.pem")
    run_ca_tool(tmp_path, *VERIFY, "mesh.pem", *as_client)
    # Otherwise an OpenVPN server that trusts the old CA would accept every member as a user.
    with pytest.raises(AssertionError, match="unsuitable certificate purpose"):
        run_ca_tool(tmp_path, *VERIFY, str(old_ca.root), *as_client)


@pytest.mark.long
def test_suggested_openssl_command_produces_valid_cross_certificate(
    home: Path, old_ca: ThirdPartyCA, tmp_path: Path
) -> None:
    external = load_external_root(NonInteractivePrompt(), str(old_ca.root), "", "", needs_key=False)
    mesh = FailoverDrillTestMesh.create(home, outside=external)
    sign, signed = write_cross_sign_csr(
        mesh.paths, tmp_path / "mesh.csr", PASSPHRASE, str(old_ca.root)
    )
    secret = ("-passin", f"file:{old_ca.password}") if old_ca.password else ()
    run_ca_tool(tmp_path, *sign.split(), *secret)

    answer = load_pki_file(Path(signed).read_bytes(), signed).certificates
    issuer = mesh.load_issuer()
    ours = (issuer.root_der, issuer.issuing_der)
    cross, _ = validate_cross_certificate(answer, external.certificates, ours, wall_clock_s())
    assert not cross_cert_allows_client_auth(answer, der_to_pem(issuer.root_der))
    verify_server_chain(mesh, cross, tmp_path, old_ca.root)


def test_external_root_without_its_key_suggests_passing_the_key_or_exporting_a_csr(
    tmp_path: Path,
) -> None:
    ca = create_third_party_ca("a directory of `openssl ca`", tmp_path)
    with pytest.raises(FileRejectedError) as refused:
        load_external_root(NonInteractivePrompt(), str(ca.root), "", "", needs_key=True)
    assert "--root-key" in refused.value.hint
    assert "--request" in refused.value.hint
    assert load_external_root(
        NonInteractivePrompt(), str(ca.root), str(ca.key), "", needs_key=True
    ).key
