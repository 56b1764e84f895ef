"""Which IP address the CA puts in the certificate of a joining host."""

import hashlib

import pytest
from cryptography import x509

from broker.wire.hosts.enrollment import CreateInvite, InviteView, JoinAnswer
from broker.wire.ids import Service
from tests.support.mesh.in_process_broker import make_csr, make_join_request


@pytest.mark.parametrize(
    ("advertised", "certified"),
    [
        pytest.param("172.17.0.1", ["172.17.0.1"], id="direct"),
        pytest.param("192.168.1.11", [], id="through-a-published-port"),
        pytest.param("127.0.0.1", ["172.17.0.1"], id="older-release-on-an-unknown-network"),
    ],
)
def test_join_source_address_becomes_an_ip_san_only_if_it_can_belong_to_the_host(
    make_mesh, advertised, certified
):
    atlas = make_mesh()["atlas"]
    invite = CreateInvite(hashlib.sha256(b"secret").hexdigest(), "nas", (), 3600, "ann")
    atlas.ask(Service.CONSOLE, invite, InviteView)
    request = make_join_request(
        "nas", make_csr("nas"), invite_secret="secret", addresses=(advertised,), source="172.17.0.1"
    )
    leaf = x509.load_der_x509_certificate(
        atlas.ask(Service.GATEWAY, request, JoinAnswer).issued.leaf
    )
    names = leaf.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    assert [str(address) for address in names.get_values_for_type(x509.IPAddress)] == certified
