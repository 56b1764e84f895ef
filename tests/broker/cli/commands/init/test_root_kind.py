"""`init` limits the root unless it is told otherwise, and asks for the user's domain in time."""

import pytest
from cryptography import x509

from broker.cli.context import CLIContext
from broker.common.certfiles import root_limits
from broker.common.certfiles.ca_certificate import list_permitted_subtrees
from broker.common.runtime.exit_codes import Exit
from tests.broker.cli.node.init_options import LOCAL

pytestmark = pytest.mark.long
INIT = ("init", "home", *LOCAL)
QUESTION = "Other domains"


@pytest.fixture
def terminal(monkeypatch):
    monkeypatch.setattr(CLIContext, "is_interactive", True)


def load_root(home):
    return x509.load_pem_x509_certificate((home / "ca/root.pem").read_bytes())


def test_script_gets_a_root_for_private_names_and_tls(certmesh, home):
    assert certmesh(*INIT, "--yes").status == Exit.OK
    root = load_root(home)
    assert {"lan", "100.64.0.0/10", "fe80::/10"} < set(list_permitted_subtrees(root))
    assert root.extensions.get_extension_for_class(x509.ExtendedKeyUsage)


@pytest.mark.parametrize(
    ("option", "other", "kind"),
    [
        ("--constrain-root", "--unlimited-root", "policy"),
        ("--unlimited-root", "--constrain-root", "unlimited"),
    ],
)
def test_option_chooses_the_kind_and_cannot_change_it(certmesh, home, option, other, kind):
    assert certmesh(*INIT, option, other).status == Exit.USAGE
    assert certmesh(*INIT, option).status == Exit.OK
    assert root_limits.read_kind(load_root(home)) == kind
    assert certmesh(*INIT, option).status == certmesh(*INIT).status == Exit.OK
    refused = certmesh(*INIT, other)
    assert refused.status == Exit.CONFLICT
    assert f"ca rollover start {other}" in refused.err


@pytest.mark.usefixtures("terminal")
@pytest.mark.parametrize("options", [(), ("--domain", "lan"), ("--host-domain", "lan")])
def test_person_is_asked_for_their_own_domain(certmesh, home, options):
    result = certmesh(*INIT, *options, typed="home.example.org\n\n\n")
    assert result.status == Exit.OK, result.err
    assert "takes a new root" in result.err
    assert "--constrain-root" not in result.out + result.err
    assert "home.example.org" in list_permitted_subtrees(load_root(home))
    assert ("*.lan" in result.out) == bool(options)


@pytest.mark.usefixtures("terminal")
@pytest.mark.parametrize(
    "options", [("--domain", "home.example.org"), ("--domain", "lan", "--unlimited-root")]
)
def test_person_is_not_asked_if_nothing_is_at_stake(certmesh, options):
    result = certmesh(*INIT, *options, typed="\n\n\n")
    assert result.status == Exit.OK, result.err
    assert QUESTION not in result.out + result.err
