"""CRLs during a CA rollover."""

from pathlib import Path

import pytest
from cryptography import x509

from broker.common.certfiles.describe import describe_certificate
from broker.common.clock import wall_clock_s
from broker.common.errors import BundleRejectedError
from broker.server.rules.pki.authority import der_to_pem
from broker.server.rules.pki.crl import sign_crl
from broker.server.rules.pki.issuer import Issuer
from broker.wire.hosts.enrollment import (
    CACertificatesAndCRLsReply,
    CRLInstalled,
    InstallCRL,
)
from broker.wire.ids import Service
from tests.support.mesh.ca_lifetime_helpers import (
    get_stored_ca,
    issue_server_certificate,
    reissue_intermediate,
)
from tests.support.mesh.in_process_mesh import InProcessNode
from tests.support.mesh.rollover_mesh import RolloverMesh, run_mesh_with_standby
from tests.support.mesh.rollover_steps import (
    fetch_served_trust_material,
    start_rollover,
    switch_over_to_borea,
    wait_until_old_ca_is_retired,
)
from tests.support.pki.openssl_helpers import run_command_in_directory
from workers.shared.certificates.pem import encode_crl_pem
from workers.shared.trust_page.content import TrustPageContent, TrustPageInputs

CRL_URL = "http://ca.home.arpa:7647"


mesh = pytest.fixture(run_mesh_with_standby, name="mesh")


@pytest.mark.long
def test_crls_of_both_cas_and_both_roots_are_served_during_rollover(
    mesh: RolloverMesh,
) -> None:
    """A server that checks CRLs rejects any certificate whose issuer has no CRL."""
    start_rollover(mesh)
    both = get_primary_crl_issuer_names(mesh)
    assert len(both) == 4
    mesh.finish()
    mesh.run(2_000)
    assert get_primary_crl_issuer_names(mesh) == both
    fetched = fetch_served_trust_material(mesh["borea"])
    install_crls(mesh["borea"], fetch_served_trust_material(mesh["atlas"]))
    assert get_crl_issuer_names(fetch_served_trust_material(mesh["borea"])) == both, fetched
    wait_until_old_ca_is_retired(mesh)
    assert len(get_primary_crl_issuer_names(mesh)) == 2


@pytest.mark.long
def test_client_with_only_the_old_root_finds_every_crl_after_retirement_and_failover(
    mesh: RolloverMesh, tmp_path: Path
) -> None:
    old_root = get_stored_ca(mesh["atlas"]).root
    reissue_intermediate(mesh["atlas"], crl_url=CRL_URL)
    start_rollover(mesh)
    mesh.finish()
    wait_until_old_ca_is_retired(mesh)
    switch_over_to_borea(mesh)
    issued = issue_server_certificate(mesh["borea"], "web", "web.home.arpa")
    install_crls(mesh["pi"], fetch_served_trust_material(mesh["borea"]))
    mesh.restart_node(mesh["pi"])
    chain = [issued.leaf, issued.issuing, issued.cross]
    (tmp_path / "root.pem").write_text(der_to_pem(old_root))
    (tmp_path / "chain.pem").write_text("".join(map(der_to_pem, chain)))
    urls = [describe_certificate(x509.load_der_x509_certificate(der)).crl_urls[0] for der in chain]
    for host in ("borea", "pi"):
        trust = fetch_served_trust_material(mesh[host])
        files = TrustPageContent(TrustPageInputs(trust, "home", (), b"", CRL_URL, "")).files
        crls = (files[url.removeprefix(CRL_URL)].body for url in urls)
        (tmp_path / "crls.pem").write_text("".join(map(encode_crl_pem, crls)))
        output = run_command_in_directory(
            tmp_path,
            f"openssl verify -attime {wall_clock_s()} -crl_check_all -CRLfile crls.pem "
            "-trusted root.pem -untrusted chain.pem chain.pem",
        )
        assert output == b"chain.pem: OK\n"


@pytest.mark.long
def test_high_crl_number_from_old_ca_does_not_block_new_ca_crls(mesh: RolloverMesh) -> None:
    start_rollover(mesh)
    atlas, pi = mesh["atlas"], mesh["pi"]
    old_issuer = atlas.broker.subsystems.authority.keys.issuer
    assert old_issuer is not None
    assert pi.ask(
        Service.ROSTER_SYNC,
        make_forged_crl_install_request(old_issuer, (1 << 63) - 1),
        CRLInstalled,
    ).changed
    mesh.finish()
    wait_until_old_ca_is_retired(mesh)
    install_crls(pi, fetch_served_trust_material(atlas))
    assert fetch_served_trust_material(pi).crl == fetch_served_trust_material(atlas).crl


def test_oversized_crl_number_is_rejected(mesh: RolloverMesh) -> None:
    """RFC 5280 section 5.2.3 allows 20 octets, and such a number must not crash the broker."""
    issuer = mesh["atlas"].broker.subsystems.authority.keys.issuer
    assert issuer is not None
    with pytest.raises(BundleRejectedError, match="number"):
        mesh["pi"].ask(
            Service.ROSTER_SYNC, make_forged_crl_install_request(issuer, 1 << 150), CRLInstalled
        )


def make_forged_crl_install_request(issuer: Issuer, number: int) -> InstallCRL:
    """Return a request to install an empty CRL with this number."""
    now = wall_clock_s()
    crl = sign_crl(issuer, [], number=number, now=now, next_update=now + 86_400)
    return InstallCRL(encode_crl_pem(crl).encode(), "thief")


def get_crl_issuer_names(answer: CACertificatesAndCRLsReply) -> set[str]:
    """Return the issuer names of all CRLs in a reply."""
    lists = filter(None, (answer.crl, answer.root_crl, *answer.other_lists))
    return {x509.load_der_x509_crl(der).issuer.rfc4514_string() for der in lists}


def get_primary_crl_issuer_names(mesh: RolloverMesh) -> set[str]:
    """Return the issuer names of the CRLs that the primary serves."""
    return get_crl_issuer_names(fetch_served_trust_material(mesh.primary()))


def install_crls(node: InProcessNode, answer: CACertificatesAndCRLsReply) -> None:
    """Install the CRLs from a reply on a node, as its roster-sync worker does."""
    lists = filter(None, (answer.crl, answer.root_crl, *answer.other_lists))
    request = InstallCRL("".join(map(encode_crl_pem, lists)).encode(), "atlas")
    assert node.ask(Service.ROSTER_SYNC, request, CRLInstalled).changed
