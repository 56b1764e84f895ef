"""Real nodes announce their services' names on the virtual LAN."""

import signal
import sys
from contextlib import contextmanager

import pytest

from tests.support.polling import assert_stays_true, eventually
from tests.system.lab.avahi import run_avahi_daemon

pytestmark = [pytest.mark.mesh, pytest.mark.timeout(400)]
CLIENT = (sys.executable, "-m", "tests.system.lab.mdns_client")
WIKI = "wiki.local"
ADD = ("cert", "add", "wiki", "--name", WIKI)
WAIT_S = 60
SERVER = """
import socket, ssl, sys
context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
context.load_cert_chain(f"{sys.argv[1]}/fullchain.pem", f"{sys.argv[1]}/key.pem")
with context.wrap_socket(socket.create_server(("", 443)), server_side=True) as server:
    print("ready", flush=True)
    while True:
        try:
            server.accept()[0].close()
        except OSError:
            pass
"""


def ask(client, name=WIKI, kind=1, group="224.0.0.251"):
    done = client.execute(*CLIENT, "ask", name, str(kind), group)
    assert done.returncode == 0, done.stderr
    return done.stdout.strip()


@contextmanager
def watch_goodbyes(client, log):
    with client.background(*CLIENT, "watch", WIKI, str(log)):
        eventually(log.exists)
        yield lambda: set(log.read_text().split())


def show_own_interfaces(*hosts):
    """A lab host otherwise sees this machine's in /sys, which may be those of a container."""
    for host in hosts:
        assert host.execute("mount", "-t", "sysfs", "sysfs", "/sys").returncode == 0


def start_ca(atlas):
    show_own_interfaces(atlas)
    atlas.certmesh("init", "home", "--node-name", "atlas")
    atlas.start_node()


def has_announcer(host):
    return "announcer" in host.run_supervisorctl("status")


def test_each_lan_gets_its_own_address_while_the_broker_is_away(network, tmp_path):
    atlas, birch, cedar = network("two-lans")
    start_ca(atlas)
    eventually(lambda: not has_announcer(atlas))
    with watch_goodbyes(birch, tmp_path / "goodbyes") as list_goodbyes:
        assert atlas.certmesh(*ADD)["local_names"][0]["state"] == "resolves"
        assert (ask(birch), ask(cedar)) == ("192.168.78.1", "192.168.79.1")
        assert ask(birch, kind=28) == "none"

        pids = atlas.get_program_pids()
        atlas.run_supervisorctl("stop", "broker")
        assert_stays_true(lambda: ask(birch) == "192.168.78.1", for_s=6.0)
        atlas.signal(pids["announcer"], signal.SIGKILL)
        eventually(
            lambda: atlas.get_program_pids().get("announcer", 0) not in {0, pids["announcer"]}
        )
        eventually(lambda: ask(birch) == "192.168.78.1", WAIT_S)
        atlas.run_supervisorctl("start", "broker")

        move = "ip addr del 192.168.78.1/24 dev eth0; ip addr add 192.168.78.21/24 dev eth0"
        atlas.execute("sh", "-ec", move)
        eventually(lambda: ask(birch) == "192.168.78.21", WAIT_S)
        atlas.certmesh("restart", "announcer")
        atlas.stop_node()
        assert (ask(birch), list_goodbyes()) == ("", set())
        atlas.start_node()
        eventually(lambda: ask(birch) == "192.168.78.21", WAIT_S)

        atlas.certmesh("cert", "remove", "wiki", "--yes")
        eventually(lambda: "192.168.78.21" in list_goodbyes(), WAIT_S)
        eventually(lambda: not has_announcer(atlas), WAIT_S)
    assert atlas.status()["problems"] == []


@pytest.mark.parametrize(
    ("layout", "kind", "address"), [("dual", 1, "192.168.78.1"), ("ipv6", 28, "fd00:78::1")]
)
def test_one_shot_query_to_the_ipv6_group_is_answered(network, layout, kind, address):
    atlas, birch, _ = network(layout)
    start_ca(atlas)
    atlas.certmesh(*ADD)
    assert ask(birch, kind=kind, group="ff02::fb%eth0") == address
    assert ask(birch, kind=29 - kind, group="ff02::fb%eth0") == "none"


def test_probed_address_is_announced_and_no_container_bridge_is(network):
    atlas, birch, _ = network("ipv4")
    start_ca(atlas)
    script = """
    ip addr add 192.168.78.51/24 dev eth0
    ip link add docker0 type bridge; ip link add port type veth peer name inner
    ip link set port master docker0 up; ip link set inner up
    ip addr add 172.17.0.1/16 dev docker0; ip link set docker0 up
    """
    assert atlas.execute("sh", "-ec", script).returncode == 0
    atlas.run(*ADD, "--probe=192.168.78.51:443", "--probe-wait=1s")
    eventually(lambda: ask(birch) == "192.168.78.51", WAIT_S)
    links = "from broker.common.mdns.sockets import *; print(*(one.name for one in list_links(())))"
    assert atlas.python(links).split() == ["eth0"]


def test_avahi_keeps_its_names_and_renames_only_a_newcomer(network, tmp_path):
    atlas, birch, cedar = network("vpn")
    start_ca(atlas)
    names = ("--name=atlas.local", "--name=birch.local", "--name=cedar.local", "--share")
    logs = [tmp_path / name for name in ("own", "holder", "rebooted", "newcomer")]
    with run_avahi_daemon(atlas, logs[0]):
        with run_avahi_daemon(birch, logs[1]):
            added = atlas.certmesh("cert", "add", "web", *names)["local_names"]
        assert {one["name"]: (one["state"], one["address"]) for one in added} == {
            "atlas.local": ("resolves", "192.168.78.1"),
            "birch.local": ("elsewhere", "192.168.78.2"),
            "cedar.local": ("resolves", "192.168.78.1"),
        }
        assert_stays_true(lambda: ask(cedar, "birch.local") == "", for_s=3.0)
        assert [(p["code"], p["subject"]) for p in atlas.status()["problems"]] == [
            ("name.conflict", "birch.local")
        ]
        with run_avahi_daemon(birch, logs[2]):
            assert ask(cedar, "birch.local") == "192.168.78.2"
        with run_avahi_daemon(cedar, logs[3], "cedar-2"):
            assert ask(birch, "cedar.local") == "192.168.78.1"
    assert not any("conflict" in log.read_text() for log in logs[:3])

    atlas.certmesh("cert", "edit", "web", "--remove-name", "birch.local", "--yes")
    eventually(lambda: atlas.status()["problems"] == [], WAIT_S)

    # A machine that gets the name while the node is down keeps it.
    atlas.stop_node()
    with run_avahi_daemon(cedar, log := tmp_path / "first"):
        atlas.start_node()
        eventually(
            lambda: [p["code"] for p in atlas.status()["problems"]] == ["name.conflict"], WAIT_S
        )
        assert (ask(birch, "cedar.local"), "conflict" in log.read_text()) == ("192.168.78.3", False)
    eventually(lambda: atlas.status()["problems"] == [], WAIT_S)
    assert ask(birch, "cedar.local") == "192.168.78.1"

    # Without Avahi, the host's own name is announced too, and Avahi can still start.
    atlas.certmesh("cert", "edit", "web")
    assert ask(birch, "atlas.local") == "192.168.78.1"
    with run_avahi_daemon(atlas, log := tmp_path / "late"):
        assert_stays_true(lambda: "conflict" not in log.read_text(), for_s=3.0)


@pytest.mark.parametrize("end", ["revoke", "leave"])
def test_name_passes_between_hosts_and_outlasts_the_ca(network, tmp_path, end):
    atlas, birch, cedar = network("ipv4")
    start_ca(atlas)
    show_own_interfaces(birch)
    birch.certmesh("join", atlas.certmesh("invite", "create", "birch")["invite"], "--yes")
    birch.start_node()
    assert birch.run(*ADD, "--timeout=5s").returncode != 0
    atlas.certmesh("cert", "grant", "wiki@birch", "--name", WIKI)
    eventually(lambda: ask(cedar) == "192.168.78.2", WAIT_S)
    if end == "revoke":
        atlas.stop_node()
        birch.stop_node()
        birch.start_node()
        eventually(lambda: ask(cedar) == "192.168.78.2", WAIT_S)
        atlas.start_node()

    files = birch.certmesh("cert", "show", "wiki")["files"]
    with birch.background(sys.executable, "-c", SERVER, files) as server:
        assert server.stdout.readline() == "ready\n"
        assert atlas.certmesh(*ADD, "--share")["local_names"][0]["state"] == "elsewhere"
    eventually(lambda: atlas.read_log_events("announcer", "name.conflict"), WAIT_S)
    assert "name.conflict" not in {one["code"] for one in atlas.status()["problems"]}
    with watch_goodbyes(cedar, tmp_path / "goodbyes") as list_goodbyes:
        if end == "revoke":
            atlas.run("host", "revoke", "birch", "--yes")
        else:
            birch.certmesh("leave", "--yes")
        eventually(lambda: list_goodbyes() == {"192.168.78.2"}, WAIT_S)
    eventually(lambda: ask(cedar) == "192.168.78.1", WAIT_S)
