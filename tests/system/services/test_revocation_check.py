"""The revocation check and OCSP on real nodes, with real proxies and OCSP clients.

The tests share one mesh and run in order.
"""

import contextlib
import http.client
import json
import socket
import ssl
import threading
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from tests.support.faults.real_node import RealNode
from tests.support.polling import eventually
from tests.support.revocation.clients import PROXIES, encode_header
from tests.support.services import proxies
from tests.support.services.proxies import SITE, Browser
from tests.system.services.conftest import PORT

pytestmark = pytest.mark.mesh

MESH_PORT, CHECK_PORT, PAGE_PORT, OTHER_PORT = (PORT + offset for offset in (40, 42, 43, 44))
PORTS = {proxy: PORT + 45 + number for number, proxy in enumerate(PROXIES)}
SETTINGS = ('broker.worker_dead_after="120s"', 'heartbeat.interval="1s"')
WAIT_S = 120
PROMISED_S = 15


@dataclass
class Lab:
    """The primary, a standby, and a member that runs the check."""

    atlas: RealNode
    birch: RealNode
    web: RealNode
    directory: Path
    backend: int

    @property
    def ca_file(self) -> Path:
        return self.web.home / "trust/ca.pem"

    def make_guest(self, label: str) -> None:
        file = str(self.directory / f"{label}.pem")
        self.atlas.certmesh("guest", "make", label, "--use", "client", "-o", file)

    def read_leaf(self, label: str) -> bytes:
        text = (self.directory / f"{label}.pem").read_text()
        start = text.index(ssl.PEM_HEADER)
        return ssl.PEM_cert_to_DER_cert(text[start:].partition(ssl.PEM_FOOTER)[0] + ssl.PEM_FOOTER)

    def configure(self, proxy: str) -> str:
        """Enable the check for a proxy's site, and return the printed configuration."""
        options = ("--for", proxy, "--site", f"{SITE}:{PORTS[proxy]}", "--listen", str(CHECK_PORT))
        options += ("--backend", str(self.backend), "--allow", "phone,lost,new,new-lost")
        text = self.web.certmesh("trust", "check", "--enable", *options)["configuration"]
        return text.replace(proxies.SITE_DIRECTORY, str(self.directory / "photos"))

    def connect(self, proxy: str, label: str) -> Browser:
        return Browser(PORTS[proxy], self.ca_file, self.directory / f"{label}.pem")

    def visit(self, label: str) -> set[str | int]:
        """Return what a guest gets from the three proxies."""
        with contextlib.ExitStack() as stack:
            try:
                return {stack.enter_context(self.connect(each, label)).get() for each in PROXIES}
            except ssl.SSLError as error:  # Traefik listens before it has read its configuration
                return {str(error)}

    def run_doctor(self) -> dict[str, str]:
        """Return the state that `doctor` reports for each site."""
        findings = json.loads(self.web.run("doctor", timeout=WAIT_S).stdout)["findings"]
        return {f["detail"].split()[0]: f["state"] for f in findings if f["check"] == "revocation"}


@pytest.fixture(scope="module")
def lab(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Lab]:
    with contextlib.ExitStack() as stack:
        atlas = RealNode.create(MESH_PORT, *SETTINGS)
        stack.callback(atlas.stop_and_delete)
        atlas.certmesh("up")
        others = []
        for name, address in (("birch", "127.0.0.2"), ("web", "127.0.0.3")):
            others.append(atlas.enroll_new_node(name, address, *SETTINGS))
            stack.callback(others[-1].stop_and_delete)
            others[-1].certmesh("up")
        atlas.certmesh("standby", "nominate", "birch", "--wait", "50s")
        backend = stack.enter_context(proxies.running_backend())
        lab = Lab(atlas, *others, tmp_path_factory.mktemp("proxies"), backend)
        for label in ("phone", "lost", "stranger"):
            lab.make_guest(label)
        atlas.certmesh("guest", "grant", "photos", "--to", "web", "--name", SITE)
        lab.web.certmesh("cert", "add", "photos", "--to", str(lab.directory / "photos"))
        yield lab


@pytest.fixture(scope="module")
def running_proxies(lab: Lab) -> Iterator[None]:
    with contextlib.ExitStack() as stack:
        for proxy, port in PORTS.items():
            stack.enter_context(
                proxies.running_proxy(proxy, lab.configure(proxy), port, lab.directory)
            )
        eventually(lambda: lab.visit("phone") == {"phone"}, WAIT_S)
        yield


def ask_check(*headers: tuple[str, str], path: str = "/check") -> int:
    with contextlib.closing(http.client.HTTPConnection("127.0.0.1", CHECK_PORT, 30)) as connection:
        connection.putrequest("GET", path)
        for name, value in headers:
            connection.putheader(name, value)
        connection.endheaders()
        return connection.getresponse().status


@pytest.mark.usefixtures("running_proxies")
def test_proxies_refuse_a_revoked_client_on_its_open_connection(lab: Lab) -> None:
    with contextlib.ExitStack() as stack:
        browsers = [stack.enter_context(lab.connect(proxy, "lost")) for proxy in PROXIES]
        assert [browser.get() for browser in browsers] == ["lost"] * 3
        revoked = lab.atlas.certmesh(
            "guest", "revoke", "lost", "--yes", "--timeout", f"{PROMISED_S}s"
        )
        assert revoked["checks"] == {"enforcing": ["web"], "lacking": [], "away": []}
        assert [browser.get() for browser in browsers] == [403] * 3
    assert lab.visit("phone") == {"phone"}


@pytest.mark.usefixtures("running_proxies")
@pytest.mark.parametrize("proxy", PROXIES)
def test_client_cannot_choose_its_certificate_its_name_or_the_list(lab: Lab, proxy: str) -> None:
    valid = encode_header(proxy, lab.read_leaf("phone"))
    with lab.connect(proxy, "lost") as browser:
        for name in ("X-Client-Cert", "X-Forwarded-Tls-Client-Cert"):
            assert browser.get(headers={name: valid}) == 403
    with lab.connect(proxy, "stranger") as browser:
        assert browser.get("/stranger?allow=stranger", {"Remote-User": "phone"}) == 403
    with lab.connect(proxy, "phone") as browser:
        assert browser.get(headers={"Remote-User": "admin", "Cookie": "a=" + "b" * 8000}) == "phone"
        assert browser.get(headers={"Remote_User": "admin"}) in {"phone", 403}


@pytest.mark.usefixtures("running_proxies")
def test_malformed_repeated_and_oversized_headers_are_refused(lab: Lab) -> None:
    valid = ("X-Client-Cert", encode_header("caddy", lab.read_leaf("phone")))
    server_only = ("X-Client-Cert", encode_header("caddy", lab.read_leaf("photos/fullchain")))
    assert ask_check(valid) == 200
    assert ask_check() == ask_check(valid, valid) == ask_check(server_only) == 403
    assert ask_check((valid[0], "MIIB")) == ask_check(valid, path="/check/traefik") == 403
    assert ask_check((valid[0], "A" * 9000)) == 431
    assert ask_check(valid, path="/check/caddy/") == 404


@pytest.mark.usefixtures("running_proxies")
def test_doctor_tells_enforcing_proxies_from_one_without_the_check(lab: Lab) -> None:
    site = lab.configure("nginx").replace(f"listen {PORTS['nginx']}", f"listen {OTHER_PORT}")
    lab.web.certmesh("trust", "check", "--enable", "--site", f"{SITE}:{OTHER_PORT}")
    site = site.replace("auth_request /.certmesh-check;", "")
    expected = {f"{SITE}:{port}": "ok" for port in PORTS.values()}
    with proxies.running_proxy("nginx", site, OTHER_PORT, lab.directory):
        assert lab.run_doctor() == expected | {f"{SITE}:{OTHER_PORT}": "fail"}


@contextlib.contextmanager
def flooding(address: tuple[str, int], request: bytes, idle: int) -> Iterator[None]:
    """Hold `idle` silent connections, and repeat a request on others as fast as possible."""
    stop = threading.Event()

    def repeat() -> None:
        for _ in range(100_000):
            with contextlib.suppress(OSError), socket.create_connection(address, 5) as connection:
                while not stop.is_set():
                    connection.sendall(request * 20)
                    if not connection.recv(1 << 20):
                        break
            if stop.wait(0.01):
                return

    threads = [threading.Thread(target=repeat) for _ in range(4)]
    with contextlib.ExitStack() as stack:
        for thread in threads:
            thread.start()
            stack.callback(thread.join)
        stack.callback(stop.set)
        for _ in range(idle):
            stack.enter_context(socket.create_connection(address, 30))
        yield


@pytest.mark.usefixtures("running_proxies")
def test_member_renews_while_its_check_is_flooded(lab: Lab) -> None:
    forged = encode_header("caddy", lab.read_leaf("phone").replace(b"phone", b"admin"))
    request = f"GET /check HTTP/1.1\r\nHost: a\r\nX-Client-Cert: {forged}\r\n\r\n".encode()
    with flooding(("127.0.0.1", CHECK_PORT), request, idle=600):
        lab.web.certmesh("cert", "renew")
    eventually(lambda: lab.visit("phone") == {"phone"}, WAIT_S)


@pytest.mark.usefixtures("running_proxies")
def test_verdicts_hold_without_key_holders_and_a_stopped_member_admits_nobody(lab: Lab) -> None:
    for node in (lab.atlas, lab.birch, lab.web):
        node.certmesh("down")
    assert lab.visit("phone") <= {500, 502}
    lab.web.run("up")
    eventually(lambda: lab.visit("phone") == {"phone"}, WAIT_S)
    assert lab.visit("lost") == {403}
