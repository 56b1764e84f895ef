"""Which clients enforce a root's limits. The results match docs/reference/security.md."""

import pytest
from msgspec.structs import replace

from broker.common.clock import wall_clock_s
from broker.server.rules.pki.cross_sign import cross_sign_root
from tests.support.pki import forgery
from tests.support.pki.factories import create_test_ca, make_ca_profile
from tests.support.services.chain_verifiers import LIBRARIES, ChainVerifier
from tests.support.services.handshake_clients import CLIENTS, HandshakeClient

pytestmark = pytest.mark.long

PUBLIC = "bank.example.com"
IGNORE_ALL_LIMITS = {"MbedTLS-debian", "MbedTLS-current"}
IGNORE_ROOT_LIMITS = {*IGNORE_ALL_LIMITS, "Java"}
CHECK_ONLY_THE_ISSUER = {"wolfSSL-debian"}


@pytest.fixture(scope="module", params=[*LIBRARIES, *CLIENTS])
def client(request, tmp_path_factory):
    kind = ChainVerifier if request.param in LIBRARIES else HandshakeClient
    return kind(request.param, tmp_path_factory.mktemp("client"))


def create_ca(**changes):
    profile = make_ca_profile(names=("*.local", "*.lan", "*.home.example.org"))
    return create_test_ca(replace(profile, **changes), now=wall_clock_s())


def find_site_error(client, root, ca, name, *cross):
    leaf = forgery.sign_leaf(ca.issuing, ca.issuing_key, name)
    return client.find_error(root, leaf, ca.issuing, *cross)


def try_forgeries(client, root, ca, *cross):
    """Return whether a public name is accepted from the root, and from a new intermediate."""
    direct = forgery.sign_leaf(ca.root, ca.root_key, PUBLIC)
    indirect = forgery.sign_through_new_intermediate(ca.root, ca.root_key, PUBLIC)
    return (
        not client.find_error(root, direct, *cross),
        not client.find_error(root, *indirect, *cross),
    )


@pytest.mark.parametrize("name", ["wiki.local", "wiki.home.example.org"])
def test_default_root_permits_private_names_and_those_given(client, name):
    ca = create_ca()
    assert find_site_error(client, ca.root, ca, name) == ""


def test_narrow_root_permits_the_policy(client):
    ca = create_ca(root_kind="policy")
    assert find_site_error(client, ca.root, ca, "wiki.lan") == ""


def test_unlimited_root_vouches_for_a_public_name(client):
    """This shows that the forgeries have no other flaw."""
    ca = create_ca(root_kind="unlimited")
    assert try_forgeries(client, ca.root, ca) == (True, True)


def test_default_root_cannot_vouch_for_a_public_name(client):
    ca = create_ca()
    direct, indirect = try_forgeries(client, ca.root, ca)
    assert direct == (client.library in IGNORE_ROOT_LIMITS)
    assert indirect == (client.library in IGNORE_ROOT_LIMITS | CHECK_ONLY_THE_ISSUER)


@pytest.mark.parametrize("old_kind", ["unlimited", "private"])
def test_client_with_only_the_old_root_opens_sites_after_a_rollover(client, old_kind):
    old = create_ca(root_kind=old_kind)
    new = create_ca(generation=2)
    cross = cross_sign_root(new.root, old.root, old.root_key, 7, domain="local")
    assert find_site_error(client, old.root, new, "wiki.local", cross) == ""
    assert find_site_error(client, new.root, new, "wiki.local", cross) == ""


def test_cross_certificate_limits_the_new_key_under_an_unlimited_root(client):
    old = create_ca(root_kind="unlimited")
    new = create_ca(generation=2)
    cross = cross_sign_root(new.root, old.root, old.root_key, 7)
    direct, indirect = try_forgeries(client, old.root, new, cross)
    assert direct == (client.library in IGNORE_ALL_LIMITS)
    assert indirect == (client.library in IGNORE_ALL_LIMITS | CHECK_ONLY_THE_ISSUER)
