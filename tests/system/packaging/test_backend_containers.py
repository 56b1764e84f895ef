"""`cert add --container proxy --backend app:80` on a packaged primary with Docker Compose."""

import json
from collections.abc import Iterator
from pathlib import Path

import pytest
import yaml  # comes with schemathesis

from broker.common.runtime.exit_codes import Exit
from tests.support.packaging.debian_package import install_certmesh, needs_debian_host
from tests.support.polling import eventually
from tests.support.services.third_party_programs import find_program_or_skip_test
from tests.system.packaging import debian_host, engines, proxy_host
from tests.system.packaging.application_site import ApplicationSite
from tests.system.packaging.deployment_site import ROOT_PEM, WAIT_S
from tests.system.packaging.held_connections import hold_across
from tests.system.packaging.inspection_unit import inspect
from tests.system.packaging.lan import NETWORK
from tests.system.packaging.proxy_host import CADDY_OPTIONS, OUTSIDER, ProxyHost

pytestmark = [*needs_debian_host, pytest.mark.long]

CADDY_IMAGE = """
cd /srv/image
cp --parents -L $(ldd bin/caddy | grep -o '/[^ ]*') . || true
tar -c . | docker import -c 'ENV PATH=/bin HOME=/tmp' - caddy
"""
PROXIES = {
    "caddy": (
        {"image": "caddy", "command": "caddy run --config /etc/caddy/Caddyfile"},
        "Caddyfile",
        CADDY_OPTIONS + "http://old.lan {\n\trespond 401\n}\nINCLUDE\n",
    ),
    "nginx": (
        {"command": "nginx -g 'daemon off;'"},
        "nginx.conf",
        (
            "pid /tmp/pid; error_log stderr; events {}\n"
            "http { access_log off; server { listen 80; server_name old.lan; return 401; }\n"
            "INCLUDE\n}\n"
        ),
    ),
}
ECHO = """#!/bin/sh
while read -r name value && [ -n "$value" ]; do
    [ "$name" != Upgrade: ] || is_upgrade=yes
done
if [ -n "$is_upgrade" ]; then
    printf 'HTTP/1.1 101 OK\\r\\nUpgrade: websocket\\r\\nConnection: Upgrade\\r\\n\\r\\n'
    exec cat
fi
printf 'HTTP/1.1 200 OK\\r\\nContent-Length: 0\\r\\nConnection: close\\r\\n\\r\\n'
"""
APPLICATIONS = {
    "caddy": ("wiki", "photos", "notes", "music", "books"),
    "nginx": ("shop", "blog"),
}


@pytest.fixture(scope="module")
def host(tmp_path_factory) -> Iterator[ProxyHost]:
    caddy = Path(find_program_or_skip_test("caddy-current"))
    with debian_host.boot_host(tmp_path_factory.mktemp("site")) as machine:
        site = ApplicationSite(machine)
        engines.install_compose_plugin(site)
        engines.install(site, "docker")
        site.copy_in(caddy, "/srv/image/bin/caddy")
        site.shell(CADDY_IMAGE)
        install_certmesh(machine)
        site.shell("certmesh init home --listen 127.0.0.2 </dev/null; certmesh up --timeout 3m")
        site.shell(f"certmesh ca export >{ROOT_PEM}")
        with proxy_host.connect(site, tmp_path_factory.mktemp("laptop")) as connected:
            yield connected


def start_project(host, proxy, include="", volumes=()):
    service, file, text = PROXIES[proxy]
    mounts = [f"./proxy:/etc/{proxy}", *volumes]
    services = {"proxy": service | {"ports": ["80:80", "443:443"], "volumes": mounts}}
    for name in APPLICATIONS[proxy]:
        start = f"sh -c 'echo {name} >/tmp/index.html; exec httpd -f -p 3000 -h /tmp'"
        services[name] = {"command": start}
    common = {"image": "web", "stop_grace_period": "1s"}
    project = {"services": {name: common | one for name, one in services.items()}}
    host.run(f"mkdir -p /srv/{proxy}/proxy")
    host.site.write(f"/srv/{proxy}/proxy/{file}", text.replace("INCLUDE", include))
    host.site.write(f"/srv/{proxy}/compose.yaml", json.dumps(project))
    compose(host, proxy, "up -d")
    eventually(lambda: host.visit("http://old.lan")[0] == 401)


def compose(host, proxy, arguments):
    host.run(f"cd /srv/{proxy}; docker compose {arguments} </dev/null")


def count_reloads(host):
    return host.run("cd /srv/caddy; docker compose logs proxy").stdout.count('"uri":"/load"')


def check_hidden_clients(host, name):
    """Docker runs without iptables here, so its own proxy relays every connection."""
    edit = f"certmesh cert edit {name} --yes"
    done = host.run(f"{edit} --network {NETWORK}.0/24", Exit.ATTENTION)
    assert "is served" not in done.stdout
    assert host.visit(f"https://{name}.local")[0] == 403
    assert "sees all clients" not in host.run(f"{edit} --network any").stderr
    assert host.run(f"{edit} --unset network").stderr.count("sees all clients") == 1
    assert host.visit(f"https://{name}.local", f"--interface {OUTSIDER}") == (200, name)


def check_list(host, name):
    url = f"https://{name}.local"
    host.make_phone(name)
    host.run(f"certmesh cert edit {name} --allow {name} --yes")
    eventually(lambda: host.visit(url, host.present(name)) == (200, name))
    assert host.visit(url)[0] == 403
    assert host.ask("certmesh trust check")["address"].startswith("172.")
    eventually(
        lambda: host.ask(f"certmesh cert show {name}")["sites"][0]["result"] == "enforced", WAIT_S
    )
    host.run(f"certmesh cert edit {name} --unset allow --yes")


def list_served(host, names):
    return [name for name in names if host.visit(f"https://{name}.local") == (200, name)]


@pytest.mark.parametrize("proxy", PROXIES)
def test_each_application_takes_one_command_after_one_mount_and_include(host, proxy):
    first, *others = APPLICATIONS[proxy]
    add = "certmesh cert add {0} --container proxy --backend {0}:3000 --allow everyone --yes".format
    start_project(host, proxy)
    try:
        done = host.run(add(first), Exit.ATTENTION)
        assert "docker compose up -d --force-recreate proxy" in done.stderr
        lines = done.stdout.splitlines()
        assert not host.has(f"/etc/certmesh-sites/{first}.json")
        start_project(host, proxy, lines[-1], yaml.safe_load("\n".join(lines[:-1]))["volumes"])

        for name in (first, *others):
            assert f"https://{name}.local is served" in host.run(add(name)).stdout
        assert list_served(host, (first, *others)) == [first, *others]
        assert host.visit(f"http://{first}.local", "-L") == (200, first)
        assert not host.ask(add(first))["changed"]
        assert not host.ask(host.ask(f"certmesh cert show {first}")["add_command"])["changed"]
        if proxy == "caddy":  # one reload for the site, and none for a repeat
            assert count_reloads(host) == len(APPLICATIONS[proxy])
        assert host.ask(f"certmesh cert renew {first}")["renewed"]
        check_hidden_clients(host, first)
        check_list(host, first)

        # The name of a stopped application does not resolve.
        compose(host, proxy, f"stop {first}")
        compose(host, proxy, "restart proxy")
        eventually(lambda: list_served(host, others) == others)
        assert "does not answer" in host.run(f"certmesh cert edit {first}", Exit.ATTENTION).stdout
        host.run(f"certmesh cert edit {first} --backend {others[0]}:3000 --yes")
        assert host.visit(f"https://{first}.local") == (200, others[0])

        done = host.run(f"certmesh cert remove {first} --yes")
        assert "deleted its files" in done.stdout
        assert list_served(host, others) == others
        compose(host, proxy, "up -d --force-recreate proxy")
        eventually(lambda: list_served(host, others) == others)
        assert host.visit("http://old.lan")[0] == 401
        for name in others:  # Docker relays every connection here
            host.run(f"certmesh cert edit {name} --network any --yes")
        eventually(lambda: not host.site.ask("certmesh", "status")["problems"], WAIT_S)
    finally:
        compose(host, proxy, "down")
    for name in others:
        host.run(f"certmesh cert remove {name} --yes")
    assert not host.run("find /etc/certmesh-sites -type f").stdout


@pytest.mark.timeout(1500)
def test_port_that_is_published_later_is_named_by_status(host):
    def list_problems():
        return [one["text"] for one in host.site.ask("certmesh", "status")["problems"]]

    def find_site():
        sites = host.ask("certmesh person list")["sites"]
        return next(one for one in sites if one["service"] == "gallery")

    run = "docker run -d --name gallery -p {}3000:3000 web httpd -f -p 3000 -h /tmp".format
    add = "certmesh cert add gallery --for nginx --backend 3000 --allow owner --yes"
    host.make_phone("owner")
    host.run("systemctl start nginx")
    try:
        host.run(run(""))
        assert "127.0.0.1:3000:3000" in host.run(add, Exit.CONFLICT).stderr
        host.run(f"docker rm -f gallery; {run('127.0.0.1:')}")
        host.run(add)
        eventually(lambda: find_site()["caveats"] == [], WAIT_S)

        host.run(f"docker rm -f gallery; {run('')}")
        eventually(lambda: any("container gallery" in text for text in list_problems()), 2 * WAIT_S)
        assert find_site()["state"] == "bypassed"
    finally:
        host.run("docker rm -f gallery; certmesh cert remove gallery --yes; systemctl stop nginx")


@pytest.mark.parametrize("proxy", PROXIES)
def test_leavers_websocket_is_closed(host, proxy):
    application, label = APPLICATIONS[proxy][0], f"chat-{proxy}"
    stayer, leaver = people = f"anna-{proxy}", f"ben-{proxy}"
    for person in people:
        host.make_phone(person)
    add = f"certmesh cert add {label} --container proxy --backend {application}:4000 --yes"
    add += f" --allow {stayer} --allow {leaver}"
    start_project(host, proxy)
    try:
        *mount, include = host.run(add, Exit.ATTENTION).stdout.splitlines()
        start_project(host, proxy, include, yaml.safe_load("\n".join(mount))["volumes"])
        host.site.write("/srv/echo", ECHO)
        compose(host, proxy, f"cp /srv/echo {application}:/tmp/echo")
        compose(host, proxy, f"exec -d {application} nc -ll -p 4000 -e sh /tmp/echo")
        assert host.ask(add)["site"]["is_usable"]

        def remove():
            host.run(f"certmesh person revoke {leaver} --yes")

        assert hold_across(host, f"{label}.local", people, remove) == [stayer]
        assert inspect(host) == [label]
        # Only a comparison from the proxy's network can find this cause.
        edit = f"certmesh cert edit {label} --backend https://{application}:3000"
        done = host.run(f"{edit} --backend-unverified --yes", Exit.ATTENTION)
        assert "speaks plain HTTP" in done.stdout
        host.run(f"certmesh cert remove {label} --yes")
    finally:
        compose(host, proxy, "down")
