"""The options of `certmesh init` that decide what the CA may sign."""

import re
import sqlite3
import tomllib
from contextlib import closing
from pathlib import Path

import pytest
from cryptography import x509

from broker.common.certfiles.ca_certificate import (
    get_crl_url,
    has_critical_name_constraints,
    list_permitted_subtrees,
)
from broker.common.runtime.exit_codes import Exit
from tests.broker.cli.node.init_options import FAST_KDF, LOCAL
from tests.support.cli.cli_runner import Certmesh, run_cli_on_pseudo_terminal

pytestmark = pytest.mark.long


def load_ca_certificates(home: Path) -> list[x509.Certificate]:
    files = (home / "ca" / name for name in ("root.pem", "issuing.pem"))
    return [x509.load_pem_x509_certificate(file.read_bytes()) for file in files]


def test_init_adds_domain_and_network_options_to_the_default_name_constraints(
    home: Path, certmesh: Certmesh
) -> None:
    options = ("--domain", ".LAN", "--domain", "büro.example.", "--network", "100.64.0.0/10")
    result = certmesh("init", "home", *options, *LOCAL)

    assert result.status == Exit.OK, result.err
    assert "*.internal, *.lan, *.xn--bro-hoa.example" in result.out
    root, issuing = load_ca_certificates(home)
    assert {"internal", "lan", "10.0.0.0/8", "100.64.0.0/10"} < {*list_permitted_subtrees(issuing)}
    assert not has_critical_name_constraints(issuing)
    assert "xn--bro-hoa.example" in list_permitted_subtrees(root)
    assert get_crl_url(issuing) == ""

    assert certmesh("init", "home", *options, *LOCAL).status == Exit.OK
    other = certmesh("init", "home", *options, "--domain", "fritz.box", *LOCAL)
    assert other.status == Exit.CONFLICT
    assert "ca reissue --domain fritz.box\n" in other.err
    assert certmesh("init", "home", "--constrain-root", *LOCAL).status == Exit.CONFLICT


def test_init_applies_constrain_root_critical_constraints_and_crl_url_options(
    home: Path, certmesh: Certmesh
) -> None:
    options = ("--constrain-root", "--critical-constraints", "--crl-url", "http://10.0.0.1:7647/")
    result = certmesh("init", "home", *options, *LOCAL)

    assert "requires a new root on every device" in result.out
    root, issuing = load_ca_certificates(home)
    assert list_permitted_subtrees(root) == list_permitted_subtrees(issuing) != ()
    assert has_critical_name_constraints(root)
    assert has_critical_name_constraints(issuing)
    assert (get_crl_url(root), get_crl_url(issuing)) == ("", "http://10.0.0.1:7647")


def test_interactive_init_prompts_for_permitted_domains(home: Path) -> None:
    words = ("--home", str(home), "init", "home", *LOCAL)
    status, shown = run_cli_on_pseudo_terminal(words, b"lan, fritz.box\n\n")
    assert status == Exit.OK, shown
    assert {"lan", "fritz.box"} < {*list_permitted_subtrees(load_ca_certificates(home)[1])}
    assert b"HOST.lan" in shown
    assert (
        b"cert add wiki --backend 3000 --allow everyone " in shown
    )  # the name defaults to wiki.lan
    assert b"home.internal" not in shown


@pytest.mark.parametrize(
    ("typed", "added"),
    [(b"n\n", set()), (b"yes\nwhat??\noffice.lan\nno\n", {"office.lan"})],
)
def test_answers_that_are_no_domains_permit_nothing(home: Path, typed: bytes, added: set) -> None:
    status, shown = run_cli_on_pseudo_terminal(("--home", str(home), "init", "home", *LOCAL), typed)
    assert status == Exit.OK, shown
    names = {
        one for one in list_permitted_subtrees(load_ca_certificates(home)[1]) if "/" not in one
    }
    assert names == {"home.arpa", "internal", "local", *added}


def test_host_domain_is_permitted_and_given_to_the_first_node(
    home: Path, certmesh: Certmesh
) -> None:
    body = certmesh("--json", "init", "home", "--host-domain", "LAN", *LOCAL).body
    assert (body["host_domain"], body["changed"]) == ("lan", True)
    assert "lan" in list_permitted_subtrees(load_ca_certificates(home)[1])
    with closing(sqlite3.connect(home / "ledger.db")) as ledger:
        assert '"atlas.lan"' in ledger.execute("SELECT sans FROM members").fetchone()[0]


def test_repeated_init_succeeds_only_if_the_mesh_is_as_requested(certmesh: Certmesh) -> None:
    first = ("init", "home", "--profile", "just-me", "--host-domain", "lan", *LOCAL)
    assert certmesh(*first).status == Exit.OK
    for same in (first, ("init", "--no-approval"), ("init", "--profile", "solo")):
        assert certmesh("--json", *same).body["changed"] is False
    for options, advice in {
        ("--profile", "org"): "ca policy set profile=my-organization$",
        ("--profile", "team", "--attended"): "set profile=my-team unattended=no$",
        ("--approval",): "ca policy set approval=yes$",
        ("--open-enrollment",): "enrollment open$",
        ("--host-domain", "home.arpa"): "ca policy set host_domain=home.arpa$",
        ("--host-domain", "corp"): "ca reissue --domain corp$",
        ("--request", "ca.csr"): "ca request ca.csr$",
        ("--setting", "log.level=debug"): "config set log.level",
    }.items():
        result = certmesh("--json", "init", "home", *options)
        assert result.status == Exit.CONFLICT, options
        assert re.search(advice, result.body["hint"]), result.body


@pytest.mark.parametrize(
    ("option", "value", "expected"),
    [
        ("--host-domain", "local", "cannot be the host domain"),
        ("--domain", "my_lan", "'_'"),
        ("--network", "100.64.0.1/10", "use 100.64.0.0/10"),
        ("--setting", 'node.sans=["web.lan"]', "repeat init with --domain lan"),
    ],
)
def test_init_with_an_invalid_ca_option_creates_no_ca_directory(
    home: Path, certmesh: Certmesh, option: str, value: str, expected: str
) -> None:
    result = certmesh("init", "home", option, value, *LOCAL)
    assert result.status != Exit.OK
    assert expected in result.err
    assert not (home / "ca").exists()


def test_node_name_from_the_environment_is_stored(
    home: Path, certmesh: Certmesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("CERTMESH_NODE_NAME", "atlas")
    assert certmesh("init", "home", "--listen", "127.0.0.1", *FAST_KDF).status == Exit.OK
    assert tomllib.loads((home / "certmesh.toml").read_text())["node"]["name"] == "atlas"
