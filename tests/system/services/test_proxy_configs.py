"""The printed proxy configurations carry what applications need, and break no other site."""

import re
import ssl
from pathlib import Path

import pytest
import requests
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec

from broker.cli.commands.trust import shared_port
from broker.common.display import proxy_configs
from broker.common.host import listeners
from broker.wire.certificates.guests import GuestCertificateIssued, GuestUse, IssueGuestCertificate
from broker.wire.ids import Service
from tests.support.mesh.in_process_broker import InProcessBroker, make_csr
from tests.support.polling import PATIENCE_S, eventually
from tests.support.ports import reserve_ports
from tests.support.services import proxies

pytestmark = pytest.mark.long


def write_identity(
    broker: InProcessBroker, label: str, use: GuestUse, file: Path, name: str = ""
) -> bytes:
    """Write a guest's key and chain to one file, and return the root."""
    key = ec.generate_private_key(ec.SECP256R1())
    csr, names = make_csr(label, key=key), (name or f"{label}.home.arpa",)
    request = IssueGuestCertificate(label, csr, names, use, 0, "csr", "ann")
    issued = broker.ask(Service.CONSOLE, request, GuestCertificateIssued).issued
    pem = key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
    chain = "".join(map(ssl.DER_cert_to_PEM_cert, (issued.leaf, issued.issuing)))
    file.write_text(chain + pem.decode())
    return issued.root


def render_site(broker: InProcessBroker, proxy: str, port: int, address: str, files: Path) -> str:
    root = write_identity(broker, "photos", "server", files / "fullchain.pem")
    (files / "key.pem").symlink_to("fullchain.pem")
    for name in ("ca.pem", "other-root.pem"):
        (files / name).write_text(ssl.DER_cert_to_PEM_cert(root))
    return proxy_configs.render(
        proxy, name=proxies.SITE, port=port, backend=address, check=address, permitted=()
    ).replace(proxies.SITE_DIRECTORY, str(files))


def test_nginx_passes_uploads_and_websockets(home: Path, tmp_path: Path) -> None:
    broker, port = InProcessBroker.create_with_new_mesh(home), reserve_ports(1)
    write_identity(broker, "phone", "client", tmp_path / "phone.pem")
    with proxies.running_backend() as backend:
        address = f"127.0.0.1:{backend}"  # also stands in for a check that admits everyone
        site = render_site(broker, "nginx", port, address, tmp_path)
        # Started as root, nginx's workers could not write an upload to the test's directory.
        site = f"client_body_buffer_size 4m; underscores_in_headers on;\n{site}"
        with (
            proxies.running_proxy("nginx", site, port, tmp_path),
            proxies.Browser(port, tmp_path / "ca.pem", tmp_path / "phone.pem") as browser,
        ):
            assert browser.get(upload=bytes(2_000_000)) == ""
            assert browser.get(headers={"Remote_User": "admin"}) == ""
            assert browser.get(headers={"Connection": "Upgrade", "Upgrade": "websocket"}) == 202
            assert not shared_port.find_harm("nginx", port)


@pytest.mark.parametrize(("is_added", "status"), [(False, 200), (True, 421)])
def test_harm_is_found_while_caddy_answers_by_ip_address(
    home: Path, tmp_path: Path, is_added, status: int
) -> None:
    broker, port = InProcessBroker.create_with_new_mesh(home), reserve_ports(1)
    site, file = render_site(broker, "caddy", port, "127.0.0.1:1", tmp_path), tmp_path / "old.pem"
    write_identity(broker, "old", "server", file, "127.0.0.9")
    old_site = f"https://127.0.0.9:{port} {{\ntls {file} {file}\nrespond ok\n}}\n"
    sites = (old_site + site * is_added).replace("tls /", "bind 127.0.0.1 127.0.0.9\ntls /")
    with proxies.running_proxy("caddy", sites, port, tmp_path):
        eventually(lambda: len(listeners.list_addresses(port)) == 2)
        url, ca_file = f"https://127.0.0.9:{port}", str(tmp_path / "ca.pem")
        assert requests.get(url, verify=ca_file, timeout=PATIENCE_S).status_code == status
        assert bool(shared_port.find_harm("caddy", port)) == (status == 200)


@pytest.mark.parametrize("proxy", proxy_configs.TEMPLATES)
def test_public_site_takes_only_the_cas_from_the_mesh(proxy: str) -> None:
    site = proxy_configs.render(
        proxy, name="a.example.org", port=443, backend="b", check="c", permitted=(), is_public=True
    )
    assert set(re.findall(r"certmesh/a-clients/([\w-]+)", site)) - {"other-root"} == {"ca"}
