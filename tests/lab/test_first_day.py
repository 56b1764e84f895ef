"""Run the first half of docs/tutorial.md with real nginx, Caddy and Chromium.

Each lab host gets private copies of the directories that the tutorial writes to. `systemctl` and
`sudo` are small stand-ins, since the hosts run no systemd.
"""

import hashlib
import json
import re
import shlex
import ssl
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest
from cryptography import x509

from tests.documented_commands import DocumentedCommand, parse_documented_commands
from tests.lab.host import ROOT, LabHost
from tests.lab.hosts import Lab, lab_skip_reason
from tests.lab.network_layouts import NETWORKS
from tests.lab.test_tutorial import PAGE, TutorialRunner
from tests.services.third_party_programs import (
    find_program_or_skip_test,
    make_env_with_library_paths,
)
from tests.support import eventually

pytestmark = [pytest.mark.long, pytest.mark.mesh, pytest.mark.timeout(600)]

CERTMESH_COMMANDS_MAX = 10
ATLAS_ADDRESS, BIRCH_ADDRESS = map(NETWORKS["ipv4"].get_reachable_host_address, (1, 2))
SITES = {"https://wiki.lan/": "the wiki", "https://photos.lan/": "the photos"}
HOST_SETUP = r"""
cp -a /etc "$1/etc"
mount --bind "$1/etc" /etc
mount -t tmpfs tmpfs /usr/local/bin
mkdir -p /etc/nginx/conf.d /etc/caddy
echo "$2" >> /etc/hosts
printf '%s' "$3" > /usr/local/bin/systemctl
printf '#!/bin/sh\nexec env "$@"\n' > /usr/local/bin/sudo
chmod +x /usr/local/bin/*
"""
SYSTEMCTL = """#!/bin/sh
export LD_LIBRARY_PATH={libraries} HOME={work} XDG_DATA_HOME={work} XDG_CONFIG_HOME={work}
case "$*" in
"reload nginx")
    test -s {work}/nginx.pid && signal="-s reload"
    {nginx} -e {work}/nginx.log -c {work}/nginx.conf $signal >>{work}/nginx.log 2>&1;;
"reload caddy")
    {caddy} run --adapter caddyfile --config /etc/caddy/Caddyfile >{work}/caddy.log 2>&1 & ;;
*) exit 1;;
esac
"""
NGINX_CONF = """
user root; pid {work}/nginx.pid; events {{}}
http {{
    access_log off;
    client_body_temp_path {work}; proxy_temp_path {work}; fastcgi_temp_path {work};
    uwsgi_temp_path {work}; scgi_temp_path {work};
    {server}
}}
"""
CADDYFILE = """{
    admin off
    skip_install_trust
}
http://:8080 {
    respond "the photos"
}
"""
"""The application behind Caddy, and nothing about certificates."""


@pytest.fixture
def runner() -> Iterator[TutorialRunner]:
    """A LAN with DNS names for the two sites, nginx on birch and Caddy on atlas."""
    if reason := lab_skip_reason():
        pytest.skip(reason)
    programs = {name: find_program_or_skip_test(name) for name in ("nginx", "caddy")}
    for name in ("chromium", "certutil", "curl"):
        find_program_or_skip_test(name)
    libraries = shlex.quote(make_env_with_library_paths()["LD_LIBRARY_PATH"])
    (server,) = re.findall(r"```nginx\n(.*?)```", PAGE.read_text(encoding="utf-8"), re.DOTALL)
    with Lab.open() as lab, ExitStack() as cleanup:
        created = TutorialRunner(lab, "ipv4", cleanup)
        dns = f"{BIRCH_ADDRESS} wiki.lan\n{ATLAS_ADDRESS} photos.lan"
        for name in ("atlas", "birch", "cedar"):
            host, work = created.machine(name), Path(created.workdirs[name])
            systemctl = SYSTEMCTL.format(libraries=libraries, work=work, **programs)
            run_shell(host, HOST_SETUP, str(work), dns, systemctl)
            (work / "index.html").write_text("the wiki")
            site = server.replace("/var/www/html", str(work))
            (work / "nginx.conf").write_text(NGINX_CONF.format(work=work, server=site))
            (work / "etc/caddy/Caddyfile").write_text(CADDYFILE)
        yield created


def run_shell(host: LabHost, script: str, *arguments: str) -> str:
    """Run a shell script that must succeed on a lab host, and return its output."""
    path = f"PATH={Path(sys.executable).parent}:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
    done = host.execute("env", path, "sh", "-ec", script, "sh", *arguments, timeout=240)
    assert done.returncode == 0, (script, done.stdout, done.stderr)
    return done.stdout


def play_first_day(runner: TutorialRunner) -> tuple[str, str]:
    """Run the documented commands. Return the trust page's URL and the printed fingerprint."""
    text = PAGE.read_text(encoding="utf-8").partition("## Enroll a second host")[0]
    steps = parse_documented_commands(text)
    assert sum(step.line.startswith("certmesh ") for step in steps) <= CERTMESH_COMMANDS_MAX
    assert "certmesh.toml" not in text
    for step in steps:
        runner.run_step(step)
        if "--for caddy" in step.line:
            run_shell(runner.machine(step.machine), runner.last_stdout)
    printed = dict(re.findall(r"^(trust page|SHA-256) +(.*)$", runner.last_stdout, re.MULTILINE))
    return printed["trust page"], printed["SHA-256"]


def test_first_day_walkthrough_ends_with_two_https_sites_that_a_new_browser_trusts(
    runner: TutorialRunner,
) -> None:
    url, fingerprint = play_first_day(runner)
    laptop = runner.machine("cedar")
    work = Path(runner.workdirs["cedar"])

    def is_caddy_serving() -> bool:
        done = laptop.execute("curl", "-sSkf", "https://photos.lan/")
        assert done.returncode == 0, (
            done.stderr + Path(runner.workdirs["atlas"], "caddy.log").read_text()[-2000:]
        )
        return True

    eventually(is_caddy_serving, within_s=60)

    script = 'cd "$1"; home=$2; shift 2; python -m tests.lab.new_browser "$home" "$@"'
    seen = json.loads(run_shell(laptop, script, str(ROOT), str(work / "home"), url, *SITES))
    root = ssl.PEM_cert_to_DER_cert(seen["download"])
    assert hashlib.sha256(root).hexdigest() == fingerprint.replace(" ", "")
    assert seen["page_width"] == 390
    assert list(seen["before"].values()) == ["ERR_CERT_AUTHORITY_INVALID"] * 3
    test_page, *sites = seen["after"].values()
    assert (test_page.splitlines()[0], sites) == ("certmesh test page", list(SITES.values()))

    # The hook and its probe work: a renewal is reported as served by nginx.
    runner.run_step(DocumentedCommand("birch", "certmesh cert renew", ("renewed: ..., served",)))
    runner.run_step(DocumentedCommand("birch", "certmesh cert check wiki.lan:443 --name birch", ()))

    check_member_serves_root_and_crl_without_the_primary(runner, fingerprint)


def check_member_serves_root_and_crl_without_the_primary(
    runner: TutorialRunner, fingerprint: str
) -> None:
    laptop, birch, work = runner.machine("cedar"), runner.machine("birch"), runner.workdirs["cedar"]
    url = f"http://{BIRCH_ADDRESS}:7647"
    assert laptop.execute("curl", "-s", url).returncode == 7  # nothing listens by default
    runner.machine("atlas").power_off()
    runner.run_step(DocumentedCommand("birch", "certmesh trust page --enable", (url,)))
    install = 'HOME="$1/home" certmesh trust "$2" --url "$3" --pin "$4" --store nss --yes --json'
    for verb, state in (("install", "installed"), ("uninstall", "missing")):
        stores = json.loads(run_shell(laptop, install, work, verb, url, fingerprint))["stores"]
        assert {store["state"] for store in stores} == {state}
    chain = x509.load_pem_x509_certificates((birch.home / "trust" / "ca.pem").read_bytes())
    for issuer in chain:
        key_id = issuer.extensions.get_extension_for_class(x509.SubjectKeyIdentifier).value.digest
        run_shell(laptop, 'curl -sf -o "$1/crl" "$2"', work, f"{url}/crl/{key_id.hex()}.crl")
        crl = x509.load_der_x509_crl(Path(work, "crl").read_bytes())
        assert crl.is_signature_valid(issuer.public_key())
