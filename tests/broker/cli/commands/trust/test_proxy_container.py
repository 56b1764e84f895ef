"""`trust check` for a proxy that runs in a container."""

import json
import shlex
from contextlib import nullcontext

import msgspec
import pytest
from msgspec.structs import replace

from broker.cli.commands.trust import check as trust_check
from broker.cli.commands.trust import proxy_container
from broker.cli.node import container_gateway
from broker.common.deploy import containers, programs
from broker.common.deploy.containers import (
    Attachment,
    Binding,
    Container,
    HostConfig,
    Mount,
    Network,
    State,
)
from broker.common.deploy.units import ReloadError
from broker.common.host import addresses
from broker.common.runtime.exit_codes import Exit
from broker.common.settings.loading import load_settings
from tests.support.workers.service_cert_harness import ServiceCertHarness

SITE = "wiki.home.internal"
CHECK = ("trust", "check", "--enable", "--for", "caddy", "--site", f"{SITE}:1")
BRIDGE, PROJECT, ROUTER = "172.17.0.1", "172.18.0.1", "192.0.2.1"


def make(mode="app", gateway=PROJECT, status="running", name="caddy"):
    network = Network({"443/tcp": [Binding("", "1")]}, {mode: Attachment(gateway)})
    state, config = State(status), HostConfig(mode)
    return Container(name, name, state, network_settings=network, host_config=config)


@pytest.fixture
def existing(monkeypatch, tmp_path):
    def run(_engine, _timeout_ms, verb, *words, **_):
        if verb == "network":
            return b" 172.17.0.0/16 "
        if verb == "ps":
            return " ".join(found).encode()
        if words[1] not in found:
            raise ReloadError("no such container")
        return msgspec.json.encode([found[name] for name in words[1:]])

    found = {"caddy": make()}
    monkeypatch.setattr(programs, "find", lambda name: f"/usr/bin/{name}")
    monkeypatch.setattr(containers, "is_engine_stopped", lambda _: False)
    monkeypatch.setattr(containers, "_run", run)
    monkeypatch.setattr(proxy_container, "PROC", tmp_path / "proc")
    monkeypatch.setattr(container_gateway, "_is_own_address", {BRIDGE, PROJECT}.__contains__)
    monkeypatch.setattr(
        proxy_container, "run_as_root_if_started_as_root", lambda: nullcontext(enter_result=True)
    )
    monkeypatch.setattr("broker.cli.commands.trust.check._is_answering", bool)
    return found


@pytest.fixture
def service(member_home, settings, tmp_path, existing):
    worker = ServiceCertHarness(member_home, settings)
    worker.names = (SITE,)
    worker.add()
    worker.configure(place=str(tmp_path), container="caddy", engine="/usr/bin/docker")
    existing["caddy"] = replace(make(), mounts=[Mount(str(tmp_path), "/tls")])
    return worker


def read_advice(done):
    hint = json.dumps(done.body).partition(" trust check ")[2].partition('"')[0]
    return ("trust", "check", *shlex.split(hint))


@pytest.mark.parametrize(("engine", "address"), [("docker", BRIDGE), ("podman", PROJECT)])
def test_check_is_opened_to_containers_only_by_the_advised_command(
    certmesh, member_home, service, tmp_path, engine, address
):
    service.configure(place=str(tmp_path), container="caddy", engine=f"/usr/bin/{engine}")
    refused = certmesh(*CHECK, "--allow", "phone", "--backend", "app:80", "--yes", "--json")
    assert refused.status == Exit.CONFLICT
    assert load_settings(member_home.settings).listen.check == ""
    done = certmesh(*read_advice(refused))
    assert load_settings(member_home.settings).listen.check == f"{address}:7649"
    for line in (f"{SITE}:443 ", f"auth {address}:7649", "caddy/phone", "app:80", " /tls/key.pem"):
        assert line in done.out
    assert "warning" not in done.err
    assert f"auth {address}:7649" in certmesh(*CHECK).out


@pytest.mark.usefixtures("service")
@pytest.mark.parametrize(
    "container",
    [make(gateway=ROUTER), make(gateway=""), make(status="exited")],
)
def test_no_address_is_guessed(certmesh, existing, container):
    existing["caddy"] = container
    done = certmesh(*CHECK)
    assert (done.status, done.out) == (Exit.CONFLICT, "")
    assert BRIDGE not in done.err


@pytest.mark.usefixtures("service")
@pytest.mark.parametrize("cause", ["removed", "network removed", "engine stopped", "not root"])
def test_failed_lookup_prints_the_configuration_with_a_warning(
    certmesh, existing, monkeypatch, cause
):
    if cause == "removed":
        existing.clear()
    elif cause == "network removed":
        existing["caddy"] = make("container:gone")
    elif cause == "engine stopped":
        monkeypatch.setattr(containers, "is_engine_stopped", lambda _: True)
    else:
        unprivileged = nullcontext(enter_result=False)
        monkeypatch.setattr(proxy_container, "run_as_root_if_started_as_root", lambda: unprivileged)
    done = certmesh(*CHECK, "--json")
    assert (done.status, "auth 127.0.0.1:7649" in done.body["configuration"]) == (Exit.OK, True)
    assert "check.container_unknown" in [one["code"] for one in done.body["problems"]]


@pytest.mark.usefixtures("service")
@pytest.mark.parametrize("mode", ["host", "container:vpn"])
def test_container_on_the_hosts_network_uses_loopback(certmesh, existing, mode):
    existing.update(caddy=make(mode, ""), vpn=make("host", "", name="vpn"))
    assert "auth 127.0.0.1:7649" in certmesh(*CHECK).out


@pytest.mark.usefixtures("service")
def test_removed_container_causes_no_advice_about_mounts_or_exposure(
    certmesh, existing, monkeypatch
):
    existing.clear()
    monkeypatch.setattr(trust_check, "is_on_internal_bridge", BRIDGE.__eq__)
    done = certmesh(*CHECK, "--listen", f"{BRIDGE}:7649")
    assert f"auth {BRIDGE}:7649" in done.out
    assert ("mount" in done.err, "warning" in done.err) == (False, False)
    assert "warning" not in certmesh("trust", "check", "--enable").err


@pytest.mark.usefixtures("service")
def test_wildcard_is_printed_as_the_gateway(certmesh):
    assert f"auth {BRIDGE}:7649" in certmesh(*CHECK, "--listen", "0.0.0.0:7649").out


@pytest.mark.usefixtures("member_home", "existing")
@pytest.mark.parametrize(
    ("holder", "status"), [("docker-proxy", Exit.CONFLICT), ("caddy", Exit.OK)]
)
def test_proxy_without_a_service_is_found_by_its_published_port(certmesh, holder, status):
    proc = proxy_container.PROC
    (proc / "self/net").mkdir(parents=True)
    (proc / "self/net/tcp").write_text("0: 00000000:0001 00000000:0000 0A 0:0 0:0 0 0 0 77\n")
    (proc / "9/fd").mkdir(parents=True)
    (proc / "9/fd/3").symlink_to("socket:[77]")
    (proc / "9/comm").write_text(f"{holder}\n")
    assert certmesh(*CHECK).status == status
    advice = certmesh(*CHECK, "--listen", f"{BRIDGE}:7649").err
    assert ("--container caddy" in advice) == (status == Exit.CONFLICT)


@pytest.mark.usefixtures("service")
@pytest.mark.parametrize("listen", [BRIDGE, "0.0.0.0"])  # noqa: S104
def test_check_on_a_bridge_comes_with_its_firewall_rule(certmesh, monkeypatch, listen):
    monkeypatch.setattr(addresses, "is_on_internal_bridge", BRIDGE.__eq__)
    monkeypatch.setattr(addresses, "list_internal_networks", lambda: ["172.17.0.0/16", "fd00::/64"])
    rule = f"sudo ufw allow from 172.17.0.0/16 to {BRIDGE} port 7649 proto tcp\n"
    assert rule in certmesh(*CHECK, "--listen", f"{listen}:7649").err
    assert "ufw" not in certmesh("trust", "check", "--enable", "--listen", "7649").err
