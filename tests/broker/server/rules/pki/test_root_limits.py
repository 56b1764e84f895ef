"""The limits in a root, and in the certificates and requests that stand in for it."""

import subprocess

import pytest
from cryptography import x509
from cryptography.x509.oid import ExtendedKeyUsageOID
from msgspec.structs import replace

from broker.cli.node.external_root import _render_openssl_extensions
from broker.common.certfiles import root_limits
from broker.common.certfiles.ca_certificate import get_name_constraints, list_permitted_subtrees
from broker.common.certfiles.chain_check import format_issuer
from broker.common.clock import wall_clock_s
from broker.server.rules.pki import external_root
from broker.server.rules.pki.authority import der_to_pem
from tests.support.pki import forgery
from tests.support.pki.factories import create_test_ca, make_ca_profile

load = x509.load_der_x509_certificate


def create_ca(**changes):
    return create_test_ca(replace(make_ca_profile(), **changes), now=wall_clock_s())


@pytest.mark.parametrize("kind", ["private", "policy", "unlimited"])
def test_kind_is_read_from_the_certificate(kind):
    assert root_limits.read_kind(load(create_ca(root_kind=kind).root)) == kind


def test_private_root_permits_exactly_these_and_the_policy():
    """Roots with these values exist, so `read_kind` must always call them private."""
    domains = "lan home corp intranet private localdomain localhost test fritz.box home.arpa"
    networks = "10.0.0.0/8 172.16.0.0/12 192.168.0.0/16 100.64.0.0/10 127.0.0.0/8 169.254.0.0/16"
    expected = f"{domains} internal local {networks} fc00::/7 fe80::/10 ::1/128 notlan 8.0.0.0/6"
    ca = create_ca(
        permitted_names=("*.office.lan", "*.notlan"),
        permitted_networks=("10.1.0.0/16", "8.0.0.0/6"),
    )
    assert sorted(list_permitted_subtrees(load(ca.root))) == sorted(expected.split())
    assert len(list_permitted_subtrees(load(ca.issuing))) == 4


def test_private_root_stays_readable_for_mbed_tls():
    ca = create_ca(critical_constraints=True)
    assert get_name_constraints(load(ca.issuing)).critical
    assert not get_name_constraints(load(ca.root)).critical


def test_intermediate_has_a_readable_name_but_no_common_name():
    ca = create_ca()
    assert not load(ca.issuing).subject.get_attributes_for_oid(x509.NameOID.COMMON_NAME)
    leaf = forgery.sign_leaf(ca.issuing, ca.issuing_key, "wiki.lan")
    assert "home issuing CA" in format_issuer(load(leaf))


@pytest.mark.parametrize(("kind", "is_accepted"), [("unlimited", True), ("private", False)])
def test_limited_root_cannot_vouch_for_mail(tmp_path, kind, is_accepted):
    ca = create_ca(root_kind=kind)
    leaf = forgery.sign_leaf(ca.root, ca.root_key, "a.lan", ExtendedKeyUsageOID.EMAIL_PROTECTION)
    (tmp_path / "root.pem").write_text(der_to_pem(ca.root))
    (tmp_path / "leaf.pem").write_text(der_to_pem(leaf))
    line = "openssl verify -purpose smimesign -CAfile root.pem leaf.pem"
    result = subprocess.run(line.split(), cwd=tmp_path, check=False, capture_output=True)
    assert (result.returncode == 0) == is_accepted


def test_imported_root_passes_on_the_limits(tmp_path):
    old = create_ca(root_kind="unlimited", mesh_name="old")
    ca = create_ca()
    limits = get_name_constraints(load(ca.root))
    cross = external_root.cross_sign_mesh_root(
        (old.root,), old.root_key, (ca.root, ca.issuing), (1, 2)
    )
    assert get_name_constraints(load(cross)) == limits

    csr = external_root.create_cross_sign_csr(ca.root, ca.root_key)
    assert limits in x509.load_der_x509_csr(csr).extensions
    (tmp_path / "csr").write_bytes(csr)
    (tmp_path / "ext").write_text(_render_openssl_extensions(ca.root))
    (tmp_path / "old").write_text(der_to_pem(old.root))
    (tmp_path / "key").write_bytes(old.root_key)
    line = "openssl x509 -req -inform DER -in csr -extfile ext -CA old -CAkey key -CAkeyform DER"
    signed = subprocess.check_output(line.split(), cwd=tmp_path)
    assert get_name_constraints(x509.load_pem_x509_certificate(signed)) == limits
