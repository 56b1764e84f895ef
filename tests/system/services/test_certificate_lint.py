"""pkilint checks every kind of certificate and CRL against RFC 5280."""

import json
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec, rsa

from broker.common.certfiles.ca_certificate import get_crl_url, get_name_constraints
from broker.wire.certificates.guests import GuestCertificateIssued, IssueGuestCertificate
from broker.wire.ids import Service
from tests.support.mesh.ca_lifetime_helpers import (
    get_stored_ca,
    reissue_intermediate,
    renew_issuing_ca_certificate,
    restart_with_default_ca_settings,
)
from tests.support.mesh.crl_helpers import request_crl_test_certificates
from tests.support.mesh.cross_signing_helpers import cross_sign_with_external_root
from tests.support.mesh.guest_helpers import revoke, sign
from tests.support.mesh.in_process_broker import make_csr
from tests.support.mesh.in_process_mesh import install_fake_clock
from tests.support.mesh.rollover_mesh import RolloverMesh
from tests.support.mesh.rollover_steps import fetch_served_trust_material, start_rollover
from tests.support.pki.external_roots import ROOT_KINDS, make_external_root
from tests.support.services.third_party_programs import DOWNLOAD_DIR

pytestmark = [pytest.mark.long]

CRL_URL = "http://ca.home.arpa:7647"
PYTHON = DOWNLOAD_DIR / "pkilint/bin/python"
LINT_SCRIPT = """
import sys
from pkilint.bin import lint_crl, lint_pkix_cert

options = ["lint", "--severity", "WARNING", "--format", "JSON"]
for file in sys.argv[1:]:
    if file.endswith(".crl"):
        lint_crl.main([*options, "--type", "CRL", "--profile", "PKIX", file])
    else:
        lint_pkix_cert.main([*options, file])
"""
"""Lints all files in one process, because pkilint takes a second to start."""
NAME_CONSTRAINT_FINDINGS = {
    "pkix.certificate_name_constraints_extension_not_critical",  # Mbed TLS cannot parse it
    "pkix.invalid_domain_name_syntax",  # pkilint expects a dot in `internal` and `local`
}
"""The deliberate deviations of certificates with name constraints."""


@pytest.fixture
def mesh(home: Path) -> Iterator[RolloverMesh]:
    if not PYTHON.exists():
        pytest.skip("pkilint is not installed (try make services)")
    with install_fake_clock() as clock:
        mesh = RolloverMesh.begin(home, clock, "birch", ca={"issuer_lifetime": "730d"})
        restart_with_default_ca_settings(mesh)  # so that `ca renew` can extend the intermediate
        yield mesh


def collect_ca_certificates(mesh: RolloverMesh, directory: Path) -> dict[str, bytes]:
    atlas = mesh["atlas"]
    found = {"root": get_stored_ca(atlas).root, "intermediate": get_stored_ca(atlas).issuing}
    renew_issuing_ca_certificate(atlas)
    found["renewed intermediate"] = get_stored_ca(atlas).issuing
    reissue_intermediate(atlas, crl_url=CRL_URL)
    found["reissued intermediate"] = get_stored_ca(atlas).issuing
    for kind in ROOT_KINDS:
        (directory / kind).mkdir()
        external = make_external_root(directory / kind, kind)
        for number, der in enumerate(cross_sign_with_external_root(atlas.broker, external)):
            found[f"cross-certificate {number} from {kind}"] = der
    return found


def collect_leaves(mesh: RolloverMesh) -> dict[str, bytes]:
    """Service and ACME certificates are guest certificates with these keys and uses."""
    atlas = mesh["atlas"]
    keys = {
        "p256": ec.generate_private_key(ec.SECP256R1()),
        "p384": ec.generate_private_key(ec.SECP384R1()),
        "rsa": rsa.generate_private_key(65_537, 2_048),
    }
    found = {
        f"{kind} guest": sign(atlas.broker, kind, f"{kind}.home.arpa", key=key).leaf
        for kind, key in keys.items()
    }
    by_address = sign(atlas.broker, "printer", "10.9.8.7")
    revoke(atlas.broker, by_address.serial)
    request = IssueGuestCertificate("phone", make_csr("phone"), (), "client", 0, "csr", "ann")
    return found | {
        "address guest": by_address.leaf,
        "client guest": atlas.ask(Service.CONSOLE, request, GuestCertificateIssued).issued.leaf,
        "CRL test certificate": request_crl_test_certificates(mesh).newest,
    }


def lint(files: dict[str, bytes], directory: Path) -> dict[str, set[str]]:
    """Return the codes of pkilint's findings for each file."""
    for name, der in files.items():
        (directory / name).write_bytes(der)
    command = [PYTHON, "-c", LINT_SCRIPT, *files]
    reports = subprocess.check_output(command, cwd=directory, text=True).splitlines()
    return {
        name: {
            finding["code"]
            for result in json.loads(report)["results"]
            for finding in result["finding_descriptions"]
        }
        for name, report in zip(files, reports, strict=True)
    }


def test_every_kind_of_certificate_and_crl_passes_pkilint(
    mesh: RolloverMesh, tmp_path: Path
) -> None:
    authorities = collect_ca_certificates(mesh, tmp_path)
    with_url = collect_leaves(mesh)
    start_rollover(mesh)
    mesh.finish()
    trust = fetch_served_trust_material(mesh["atlas"])
    mesh.run(120_000, until=lambda: "birch" in mesh.issued and bool(mesh.issued["birch"].cross))
    member = mesh.issued["birch"]
    authorities["next root"] = member.root
    with_url |= {"member": member.leaf, "next intermediate": member.issuing, "cross": member.cross}
    crls = (trust.crl, trust.root_crl, *trust.other_lists)
    assert len(crls) == 4

    files = authorities | with_url | {f"{number}.crl": der for number, der in enumerate(crls)}
    assert len(set(files.values())) == len(files)
    findings = lint(files, tmp_path)

    constrained = {
        name
        for name, der in (authorities | with_url).items()
        if get_name_constraints(x509.load_der_x509_certificate(der))
    }
    assert {name: codes for name, codes in findings.items() if codes} == dict.fromkeys(
        constrained, NAME_CONSTRAINT_FINDINGS
    )
    urls = {
        name: get_crl_url(x509.load_der_x509_certificate(der)) for name, der in with_url.items()
    }
    assert urls == dict.fromkeys(with_url, CRL_URL)
