"""Properties of all generated ACME client configurations, and checks for specific clients.

The client-specific checks cover the configurations that no test can run with the real client.
"""

import base64
import json
import re
import subprocess
from pathlib import Path

import pytest
import yaml  # comes with schemathesis
from msgspec.structs import replace

from broker.common.display.acme_address import CAAddress
from broker.common.display.acme_client_configs import (
    CLIENTS,
    CLIENTS_WITH_EMBEDDED_ROOT,
    NON_SHELL_CLIENTS,
    render_client_config,
    render_client_file,
    shell,
)
from broker.common.display.acme_client_configs.params import ACMEClientConfigParams
from broker.common.errors import SettingsError
from broker.common.runtime.bundle import SYSTEM_ROOTS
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
    script = re.sub(r"(?<![\w.])/(etc|usr|var)/", r"\1/", render_client_file(client, SETUP))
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
    run_with_stubs(tmp_path, "nginx", "nginx", "systemctl", "sleep")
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
    assert f"--eab-hmac-key={KEY}" in render_client_config("certbot", SETUP).split()
    assert f'--eab-key "\\"{KEY}\\"" ' in render_client_config("simple-acme", SETUP)
    key = yaml.safe_load(render_client_config("home-assistant", SETUP))["eab_hmac_key"]
    standard = key.translate(str.maketrans("-_", "+/"))  # certbot accepts both alphabets
    assert (key[0], base64.b64decode(f"{standard}=")) == ("+", SECRET)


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


def paste(root: Path, client: str, **programs: str) -> subprocess.CompletedProcess[str]:
    """Run a setup as a pasted one runs, without `set -e`, and with `root` as root directory."""
    for directory in ("bin", "etc/ssl"):
        (root / directory).mkdir(parents=True, exist_ok=True)
    stubs = {"sudo": 'exec env "$@"', "getent": "", "systemctl": "", client: f">{root}/ran"}
    for name, body in (stubs | programs).items():
        (root / "bin" / name).write_text(f"#!/bin/sh\n{body}\n")
        (root / "bin" / name).chmod(0o755)
    text = re.sub(r"(?<![\w.])/(etc|usr|var)/", rf"{root}/\1/", render_client_config(client, SETUP))
    environment = {"PATH": f"{root}/bin:/usr/bin:/bin", "HOME": str(root)}
    return subprocess.run(
        ["sh"], input=text, text=True, env=environment, capture_output=True, check=False
    )


def write_system_roots(root: Path, path: Path = SYSTEM_ROOTS[0]) -> None:
    roots = root / path.relative_to("/")
    roots.parent.mkdir(parents=True)
    roots.write_text("public")


@pytest.mark.parametrize("client", sorted(CLIENTS.keys() - CLIENTS_WITH_EMBEDDED_ROOT))
def test_pasted_setup_stops_at_its_first_failed_step(tmp_path: Path, client: str) -> None:
    result = paste(tmp_path, client, tee="exit 7")
    assert (result.returncode, [*tmp_path.glob("etc/*/*")]) == (7, [])


@pytest.mark.parametrize("path", SYSTEM_ROOTS)
def test_certbot_timer_trusts_the_systems_roots_and_every_mesh(tmp_path: Path, path: Path) -> None:
    write_system_roots(tmp_path, path)
    (tmp_path / "etc/ssl").mkdir(parents=True, exist_ok=True)
    (tmp_path / "etc/ssl/certmesh-work.pem").write_text("work\n")
    for _ in range(2):
        assert paste(tmp_path, "certbot").returncode == 0
    bundle = tmp_path / "etc/ssl/certmesh-bundle.pem"
    assert bundle.read_text() == f"public\n{ADDRESS.root}work\n"
    for unit in ("certbot", "certbot-renew", "snap.certbot.renew"):
        drop_in = tmp_path / f"etc/systemd/system/{unit}.service.d/certmesh.conf"
        assert drop_in.read_text() == f"[Service]\nEnvironment=REQUESTS_CA_BUNDLE={bundle}\n"


@pytest.mark.parametrize("client", ["certbot", "apache", "nginx-proxy-manager", "uacme", "proxmox"])
def test_setup_changes_no_client_without_the_systems_roots(tmp_path: Path, client: str) -> None:
    result = paste(tmp_path, client)
    assert (result.returncode, "ca-certificates" in result.stderr) == (1, True)
    written = [path.name for path in tmp_path.glob("etc/**/*") if path.is_file()]
    assert (written, (tmp_path / "ran").exists()) == (["certmesh-home.pem"], False)


def test_apache_without_debians_layout_gets_the_settings_to_add(tmp_path: Path) -> None:
    write_system_roots(tmp_path)
    result = paste(tmp_path, "apache")
    assert (result.returncode, (tmp_path / "etc/apache2").exists()) == (1, False)
    (bundle,) = re.findall("MDCACertificateFile (.*)", result.stderr)
    assert ADDRESS.root in Path(bundle).read_text()


def test_nginx_proxy_manager_refuses_to_swap_the_key_under_an_account(tmp_path: Path) -> None:
    write_system_roots(tmp_path)
    settings = tmp_path / "etc/ssl/certmesh-npm/cli.ini"
    for _ in range(2):
        assert paste(tmp_path, "nginx-proxy-manager").returncode == 0
    assert settings.stat().st_mode & 0o777 == 0o600
    settings.write_text("eab-kid = earlier\n")
    assert paste(tmp_path, "nginx-proxy-manager").returncode == 1
    assert settings.read_text() == "eab-kid = earlier\n"


@pytest.mark.parametrize(("kid", "is_applied"), [(SETUP.kid, True), ("earlier", False)])
def test_cert_manager_updates_only_its_own_keys_resources(
    tmp_path: Path, kid: str, *, is_applied: bool
) -> None:
    kubectl = f"case $* in apply*) >{tmp_path}/ran ;; *keyID*) echo {kid} ;; *) echo issuer/x; esac"
    result = paste(tmp_path, "cert-manager", kubectl=kubectl)
    assert (result.returncode == 0, (tmp_path / "ran").exists()) == (is_applied, is_applied)


@pytest.mark.parametrize(
    ("answer", "reason"), [("busy 503", "busy 503"), ('{"suggestedWindow": {}} 200', "too old")]
)
def test_setup_orders_nothing_if_the_ca_gives_no_verdict(tmp_path, answer, reason):
    write_system_roots(tmp_path)
    stored = tmp_path / f"etc/letsencrypt/live/{WEB}/cert.pem"
    stored.parent.mkdir(parents=True)
    stored.touch()
    certbot = f'[ "$1" = --help ] || >{tmp_path}/ran'
    result = paste(tmp_path, "certbot", certbot=certbot, openssl="", curl=f"printf '{answer}'")
    assert (result.returncode, (tmp_path / "ran").exists()) == (1, False)
    assert reason in result.stderr


def test_acme_sh_is_not_left_retrying_while_the_ca_is_off(tmp_path):
    result = paste(tmp_path, "acme.sh", curl="exit 7")
    assert (result.returncode, (tmp_path / "ran").exists()) == (7, False)


@pytest.mark.parametrize("client", ["certbot", "lego", "dehydrated", "uacme"])
def test_nothing_follows_the_setup_that_sudo_could_read_as_a_password(client):
    assert render_client_config(client, SETUP).splitlines()[-1] == ")"


def test_traefik_that_would_not_start_with_the_resolver_is_left_alone(tmp_path: Path) -> None:
    result = paste(tmp_path, "traefik", traefik="echo 'Version:      2.11.2'")
    assert (result.returncode, (tmp_path / "etc/traefik").exists()) == (1, False)
