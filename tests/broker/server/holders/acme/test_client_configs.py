"""Properties of all generated ACME client configurations, and checks for specific clients.

The client-specific checks cover the configurations that no test can run with the real client.
"""

import base64
import json
import re
import shlex
import subprocess
from pathlib import Path

import pytest
import yaml  # comes with schemathesis
from msgspec.structs import replace

from broker.common.display.acme_address import CAAddress
from broker.common.display.acme_client_configs import (
    CLIENTS,
    NON_SHELL_CLIENTS,
    render_client_config,
    render_client_file,
    shell,
)
from broker.common.display.acme_client_configs.params import ACMEClientConfigParams
from broker.common.errors import SettingsError
from broker.common.settings.loading import parse_settings

WEB = "web.home.arpa"
SECRET = b"\xfb\xff\xbf" + bytes(29)
KEY = base64.urlsafe_b64encode(SECRET).decode().rstrip("=")
ADDRESS = CAAddress("ca.home.internal", 7646, ("10.0.0.1",), "-----BEGIN\nAA\n-----END\n")
SETUP = ACMEClientConfigParams(
    ADDRESS, "home", (WEB, "*.apps.home.arpa", "10.0.0.5"), "12" * 16, KEY
)


def run_with_stubs(tmp_path: Path, client: str, *programs: str) -> list[list[str]]:
    """Run a client's script with `tmp_path` as root directory. Return the calls of `programs`."""
    for directory in ("etc/ssl", "etc/nginx/conf.d", "usr/local/share/ca-certificates"):
        (tmp_path / directory).mkdir(parents=True, exist_ok=True)
    for name in programs:
        (tmp_path / name).write_text(f'#!/bin/sh\necho {name} "$@" >>calls\n')
        (tmp_path / name).chmod(0o755)
    script = re.sub(r"(?<![\w.])/(etc|usr)/", r"\1/", render_client_file(client, SETUP))
    prelude = "PATH=$PWD:$PATH\ngetent() { :; }\nalias update-ca-certificates=:\n"
    subprocess.run(["sh", "-eu"], input=prelude + script, text=True, cwd=tmp_path, check=True)
    return [line.split() for line in (tmp_path / "calls").read_text().splitlines()]


def update_hosts_file(hosts: Path, *addresses: str, is_in_dns: bool = False) -> str:
    script = "\n".join(shell.render_hosts_file(replace(ADDRESS, addresses=addresses)))
    lookup = ":" if is_in_dns else f'grep "$2" {hosts}'
    prelude = f'sudo() {{ "$@"; }}; getent() {{ {lookup}; }}\n'
    subprocess.run(["sh", "-ec", prelude + script.replace("/etc/hosts", str(hosts))], check=True)
    return hosts.read_text()


@pytest.mark.parametrize("ending", ["", "\n"])
@pytest.mark.parametrize("own", ["10.0.0.9 printer", "10.8.0.1 ca.home.internal"])
def test_hosts_file_follows_the_ca_and_keeps_the_other_lines(
    tmp_path: Path, capfd: pytest.CaptureFixture[str], own: str, ending: str
) -> None:
    hosts = tmp_path / "hosts"
    hosts.write_text(own + ending)
    for addresses in (["10.0.0.1"], ["10.0.0.1"], ["10.0.0.4", "10.0.0.2"]):
        ours = [f"{address} ca.home.internal # certmesh" for address in addresses]
        assert update_hosts_file(hosts, *addresses).splitlines() == [own, *ours]
        outdated = [line.rpartition(": ")[2] for line in capfd.readouterr().err.splitlines()]
        assert outdated == ([own] if ADDRESS.name in own else [])


def test_hosts_file_is_kept_if_the_disk_is_full(tmp_path: Path) -> None:
    hosts, text = tmp_path / "hosts", "10.0.0.9 printer\n"
    hosts.write_text(text)
    script = "\n".join(shell.render_hosts_file(ADDRESS)).replace("/etc/hosts", str(hosts))
    prelude = 'sudo() { (ulimit -f 0; "$@"); }; getent() { false; }\n'
    done = subprocess.run(["sh", "-ec", prelude + script], capture_output=True, check=False)
    assert (done.returncode != 0, hosts.read_text()) == (True, text)


def test_hosts_file_is_left_alone_if_dns_has_the_name(tmp_path: Path) -> None:
    hosts, text = tmp_path / "hosts", "# 10.0.0.7 ca.home.internal\n"
    hosts.write_text(text)
    assert update_hosts_file(hosts, "10.0.0.1", is_in_dns=True) == text


@pytest.mark.parametrize(
    ("resolv_conf", "resolver"),
    [
        ("search lan\nnameserver 10.0.0.53\nnameserver 10.0.0.54\n", "10.0.0.53"),
        ("nameserver fe80::1%eth0\nnameserver fd00::53\n", "[fd00::53]"),
    ],
)
def test_nginx_script_takes_its_resolver_from_resolv_conf(
    tmp_path: Path, resolv_conf: str, resolver: str
) -> None:
    (tmp_path / "etc").mkdir()
    (tmp_path / "etc/resolv.conf").write_text(resolv_conf)
    run_with_stubs(tmp_path, "nginx", "nginx", "systemctl")
    written = tmp_path / "etc/nginx/conf.d"
    assert (written / "certmesh-resolver.conf").read_text() == f"resolver {resolver};\n"
    assert f"server_name {WEB} 10.0.0.5;" in (written / "zz-certmesh.conf").read_text()


@pytest.mark.parametrize(
    ("client", "solver"),
    [
        ("nginx", "listen 80;"),
        ("acme.sh", "--standalone"),
        ("cert-manager", "http01"),
        ("simple-acme", "selfhosting"),
    ],
)
def test_client_config_includes_a_challenge_solver_only_if_a_challenge_is_needed(
    client: str, solver: str
) -> None:
    assert solver not in render_client_config(client, SETUP)
    assert solver in render_client_config(client, replace(SETUP, needs_challenge=True))


def test_key_that_starts_with_a_hyphen_is_not_taken_for_an_option() -> None:
    assert KEY.startswith("-")
    assert f"--eab-hmac-key={KEY}" in shlex.split(
        render_client_config("certbot", SETUP), comments=True
    )
    assert f'--eab-key "\\"{KEY}\\"" ' in render_client_config("simple-acme", SETUP)
    key = yaml.safe_load(render_client_config("home-assistant", SETUP))["eab_hmac_key"]
    assert (key[0], base64.urlsafe_b64decode(f"{key}=")) == ("+", SECRET)


def test_cert_manager_config_lists_ip_addresses_separately_from_dns_names() -> None:
    text = render_client_config("cert-manager", SETUP)
    assert f'dnsNames: {json.dumps(SETUP.names[:2])}\n  ipAddresses: ["10.0.0.5"]' in text


@pytest.mark.parametrize("client", sorted(CLIENTS.keys() - NON_SHELL_CLIENTS))
def test_script_is_valid_shell_and_never_passes_the_key_to_sudo(client: str) -> None:
    script = render_client_file(client, SETUP)
    subprocess.run(["sh", "-n"], input=script, text=True, check=True)
    commands = script.replace("\\\n", "").splitlines()
    assert not [line for line in commands if "sudo" in line and KEY in line]


@pytest.mark.parametrize("client", CLIENTS)
def test_client_config_uses_the_public_url_as_acme_directory_if_one_is_set(client: str) -> None:
    address = replace(ADDRESS, name="", public_url="https://proxy.home.arpa/pki")
    text = render_client_config(client, replace(SETUP, ca_address=address))
    assert "https://proxy.home.arpa/pki/acme/directory" in text
    assert "10.0.0.1" not in text


@pytest.mark.parametrize(
    "url", ["http://a.lan", "a.lan", "https://a.lan/$(id)", "https://a.lan/acme/directory"]
)
def test_invalid_public_url_is_rejected(url: str) -> None:
    with pytest.raises(SettingsError, match="url must"):
        parse_settings({"acme": {"url": url}}, "test")


def test_certbot_script_configures_the_renewal_service_of_each_package(tmp_path: Path) -> None:
    script = render_client_file("certbot", SETUP)
    loop = script[script.index("for unit") : script.index("systemctl daemon-reload")]
    subprocess.run(["sh", "-ec", loop.replace("/etc/systemd/system", str(tmp_path))], check=True)
    for unit in ("certbot", "certbot-renew", "snap.certbot.renew"):
        assert (tmp_path / f"{unit}.service.d/certmesh.conf").read_text().splitlines() == [
            "[Service]",
            "Environment=REQUESTS_CA_BUNDLE=/etc/ssl/certmesh-bundle.pem",
        ]
