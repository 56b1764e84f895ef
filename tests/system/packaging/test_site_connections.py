"""A leaver's connections through packaged proxies, and the root units that serve the sites."""

from collections.abc import Iterator

import pytest

from tests.support.packaging.debian_package import build_package, needs_debian_host
from tests.system.packaging.backend_host import RESET, add, boot, both_proxies, start
from tests.system.packaging.deployment_site import PRIMARY
from tests.system.packaging.held_connections import hold_across
from tests.system.packaging.inspection_unit import INSPECT, inspect, run_python
from tests.system.packaging.proxy_host import ProxyHost

pytestmark = [*needs_debian_host, pytest.mark.long]

ON_PRIMARY = " ".join(PRIMARY)
FLOOD = """
import socket
for _ in range(500):
    with socket.socket(socket.AF_UNIX) as unit:
        unit.connect("/run/certmesh-inspect.sock")
"""
LIST_UNITS = "find /etc/systemd /run -name 'certmesh-inspect*' -o -name 'certmesh-disconnect*'"
LIST_FILES = "find /etc/nginx /etc/caddy /var/lib/nginx /srv/logs -printf '%p %s %C@\\n'"


@pytest.fixture(scope="module")
def shared_host(tmp_path_factory) -> Iterator[ProxyHost]:
    with boot(tmp_path_factory) as host:
        host.make_phone("anna", ON_PRIMARY)
        yield host


@pytest.fixture
def host(shared_host) -> ProxyHost:
    shared_host.site.shell(RESET)
    return shared_host


@both_proxies
def test_leavers_websocket_is_closed_when_person_revoke_returns(host, proxy):
    start(host, proxy)
    label, leaver = f"chat-{proxy}", f"ben-{proxy}"
    host.make_phone(leaver, ON_PRIMARY)
    add(host, label, f"--allow anna --allow {leaver}")

    def remove():
        if proxy == "nginx":  # the old workers keep the connections
            host.run("systemctl reload nginx")
        host.run("systemctl restart certmesh && certmesh up")
        host.run(f"{ON_PRIMARY} person revoke {leaver} --yes")

    assert hold_across(host, f"{label}.local", ["anna", leaver], remove) == ["anna"]


@both_proxies
def test_inspection_is_for_the_node_only_and_changes_nothing(host, proxy):
    host.run("mkdir -p /srv/logs")
    more = "access_log /srv/logs/old.log;" if proxy == "nginx" else ""
    start(host, proxy, more=more)
    assert not host.run(LIST_UNITS).stdout
    add(host, f"wiki-{proxy}", "--allow anna")
    before = host.run(LIST_FILES).stdout

    assert inspect(host) == [f"wiki-{proxy}"]
    assert host.run(LIST_FILES).stdout == before
    assert "PermissionError" in run_python(host, "nobody", INSPECT).stderr
    assert run_python(host, "certmesh", FLOOD).returncode == 0
    assert inspect(host) == [f"wiki-{proxy}"]
    assert "certmesh" not in host.run("systemctl --failed").stdout


def test_package_installs_and_removes_the_units(host):
    start(host, "nginx")
    add(host, "notes", "--allow anna")
    host.site.host.check_output("sh", "-c", "cat >/srv/certmesh.deb", given=build_package())
    host.run("mkdir -p /srv/logs")
    before = host.run(LIST_FILES).stdout

    host.run("sh /var/lib/dpkg/info/certmesh.prerm upgrade 0.7.0")
    assert not host.run(LIST_UNITS).stdout
    host.run("dpkg -i /srv/certmesh.deb")
    assert inspect(host) == ["notes"]
    assert host.run(LIST_FILES).stdout == before
    host.run("dpkg -r certmesh")
    assert not host.run(LIST_UNITS).stdout
    host.run("dpkg -i /srv/certmesh.deb && certmesh up")
    assert inspect(host) == ["notes"]
