"""The ACME setup for Proxmox VE, which cannot be installed here.

The stubs refuse what pve-manager's source refuses, and order real certificates with lego.
"""

import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.faults.real_node import RealNode
from tests.support.ports import reserve_ports
from tests.system.services.acme_client_host import (
    AcmeClientHost,
    create_host,
    read_tree,
    run_invited_ca,
)

PORT = reserve_ports()
pytestmark = [pytest.mark.faults, pytest.mark.mesh]

PVESH = r"""
[ "$1 $2 $3 $5 $7 $9 ${11}" = \
  "create /cluster/acme/account --name --contact --directory --eab-kid --eab-hmac-key" ]
[ ! -e "accounts/$4" ]
key=$(echo "${12}" | base64 -d | basenc --base64url | tr -d =)
echo "--server $8 --email $4@localhost --eab --kid ${10} --hmac $key" >"accounts/$4"
"""
PVENODE = r"""
case "$*" in
"config get") cat config ;;
"config set --acme "*) sed -i '/^acme:/d' config; echo "acme: $4" >>config ;;
"config set --delete "*) sed -Ei "/^($(echo "$4" | tr , '|')):/d" config ;;
"cert delete") rm pveproxy-ssl.* ;;
"acme account info "*) [ -e "accounts/$4" ] ;;
"acme cert order"*)
  [ "${4-}" = --force ] || [ ! -e pveproxy-ssl.pem ]
  names=$(grep -oE '[a-z0-9]+\.home\.arpa' config)
  [ -z "$(echo "$names" | sort | uniq -d)" ]
  options=$(cat "accounts/$(sed -nE 's/^acme: account=([^,]*).*/\1/p' config)")
  LEGO_CA_CERTIFICATES=$(ls "$HOME"/usr/local/share/ca-certificates/*) lego --path "$HOME/lego" \
    --accept-tos $options --http --filename node $(printf ' -d %s' $names) run
  cp "$HOME/lego/certificates/node.crt" pveproxy-ssl.pem ;;
*) exit 2 ;;
esac
"""


@pytest.fixture(scope="module")
def node() -> Iterator[RealNode]:
    with run_invited_ca(PORT) as created:
        yield created


@pytest.fixture
def host(node: RealNode) -> Iterator[AcmeClientHost]:
    with create_host(node) as created:
        yield created


@pytest.fixture
def local(host: AcmeClientHost) -> Path:
    """Install the stubs, and return the directory of the node's settings and certificate."""
    directory = host.workdir / "etc/pve/local"
    (directory / "accounts").mkdir(parents=True)
    (directory / "config").write_text("wakeonlan: 02:00:00:00:00:01\n")
    host.install_client_wrapper("lego")
    host.add_script_to_path("update-ca-certificates", "exit 0")
    for name, script in (("pvesh", PVESH), ("pvenode", PVENODE)):
        host.add_script_to_path(name, f"set -e; cd {directory}{script}")
    return directory


def test_setup_can_be_repeated_and_adds_names(host: AcmeClientHost, local: Path) -> None:
    chains = []
    for name in ("p1.home.arpa", "p1.home.arpa", "p2.home.arpa"):
        host.run_invite_commands("proxmox", "pve", name)
        chains.append((local / "pveproxy-ssl.pem").read_text())
    assert chains[0] == chains[1] != chains[2]
    config = local / "config"
    as_in_web_interface = config.read_text().replace(",domains=p1.home.arpa;", "\nacmedomain0: ")
    config.write_text(as_in_web_interface)
    host.run_invite_commands("proxmox", "pve", "p3.home.arpa")
    host.verify_chain(local / "pveproxy-ssl.pem", "p1.home.arpa", "p2.home.arpa", "p3.home.arpa")
    assert "acmedomain0: p2.home.arpa\n" in config.read_text()
    assert len([*local.glob("accounts/*")]) == 1


@pytest.mark.parametrize(
    ("label", "file", "text"),
    [
        ("uploaded", "pveproxy-ssl.pem", "the owner's certificate\n"),
        ("public", "config", "acme: account=default\nacmedomain0: domain=public.home.arpa\n"),
        ("second", "config", "acme: account=certmesh-first,domains=first.home.arpa\n"),
    ],
)
def test_setup_keeps_what_the_node_has_and_its_advice_saves_a_copy(
    host: AcmeClientHost, local: Path, label: str, file: str, text: str
) -> None:
    (local / file).write_text(text)
    before = read_tree(local)
    script = host.get_guest_invite_output("proxmox", label, f"{label}.home.arpa")
    refused = host.try_shell_script(script)
    assert (refused.returncode, read_tree(local)) == (1, before)
    host.run_shell_script("\n".join(re.findall(r"^  (.*)", refused.stderr, re.MULTILINE)))
    host.run_shell_script(script)
    host.verify_chain(local / "pveproxy-ssl.pem", f"{label}.home.arpa")
    assert [path.read_text() for path in host.workdir.glob(f"before-certmesh.*/{file}")] == [text]


def test_failed_order_puts_the_setting_back(host: AcmeClientHost, local: Path) -> None:
    script = host.get_guest_invite_output("proxmox", "failed", "failed.home.arpa")
    host.pool.certmesh("device", "revoke", "failed", "--yes")
    before = (local / "config").read_text()
    assert host.try_shell_script(script).returncode == 1
    assert (local / "config").read_text() == before
