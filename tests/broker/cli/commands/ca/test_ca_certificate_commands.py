"""The commands that replace the CA's certificates, and how they handle the passphrase."""

from pathlib import Path

import pytest

from broker.common.runtime.exit_codes import Exit
from broker.server.authority.changes.issuer_renewal import MIN_EXTENSION_S
from tests.support.cli.cli_runner import Certmesh
from tests.support.cli.real_console import running_console
from tests.support.mesh import external_root_helpers
from tests.support.mesh.in_process_broker import PASSPHRASE

FROM_STDIN = ("--passphrase-file", "-")


@pytest.mark.usefixtures("real_broker")
def test_reissue_adds_a_domain_once(certmesh: Certmesh) -> None:
    words = ("ca", "reissue", "--domain", "fritz.box", *FROM_STDIN, "--json")
    assert [certmesh(*words, typed=PASSPHRASE).body["reissued"] for _ in range(2)] == [True, False]
    assert "fritz.box" in certmesh("ca", "policy", "show").out


def test_renew_replaces_the_intermediate_and_keeps_the_root(make_mesh, certmesh: Certmesh) -> None:
    mesh = make_mesh(ca={"issuer_lifetime": "400d"})
    mesh.clock.advance((MIN_EXTENSION_S + 60) * 1000)
    options = ("--home", str(mesh["atlas"].broker.paths.home), "--json")
    with running_console(mesh["atlas"].broker):
        before = certmesh(*options, "ca", "show").body
        after = certmesh(*options, "ca", "renew", *FROM_STDIN, typed=PASSPHRASE).body
    assert after["pin"] == before["pin"]
    assert after["issuing_pem"] != before["issuing_pem"]


@pytest.mark.long
@pytest.mark.usefixtures("real_broker")
def test_install_cross_signs_with_an_external_root(certmesh: Certmesh, tmp_path: Path) -> None:
    root, key = tmp_path / "root.der", tmp_path / "key.der"
    root.write_bytes(external_root_helpers.make_root())
    key.write_bytes(external_root_helpers.ROOT_KEY_DER)
    result = certmesh("ca", "install", "--root", str(root), "--root-key", str(key))
    assert result.status == Exit.OK, result.err
    assert "Old-Root" in certmesh("ca", "show", "--json").body["outside_root"]


@pytest.mark.parametrize(
    "line",
    [
        "ca unlock --passphrase-file",
        "ca unlock --code-file",
        "ca renew --passphrase-file",
        "ca reissue --narrow --passphrase-file",
        "ca rollover start --passphrase-file",
        "ca slot add totp --passphrase-file",
        "ca slot remove credential --yes --passphrase-file",
        "enrollment rotate-totp --code-file",
    ],
)
@pytest.mark.usefixtures("real_broker")
def test_print_request_never_shows_a_secret(certmesh: Certmesh, line: str) -> None:
    result = certmesh("--print-request", *line.split(), "-", typed="sesame\n")
    assert (result.status, "-d @- " in result.err) == (Exit.OK, True)
    assert "sesame" not in result.out + result.err
