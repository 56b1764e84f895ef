"""One .deb on Debian 11, 12 and 13, over the package of 0.3.0, and through a release upgrade."""

import json
import re
import subprocess
import sys

import pytest

from contrib.packages.targets import CHECKOUT
from tests.support.environment import ORIGINAL
from tests.support.packaging.debian_package import (
    build_package,
    install_certmesh,
    needs_debian_host,
)
from tests.support.polling import eventually
from tests.system.packaging.debian_host import run_json
from tests.system.packaging.platforms import hosts
from tests.system.packaging.platforms.hosts import CERTMESH, UP, shell

pytestmark = needs_debian_host
RELEASE_ON_SYSTEM_PYTHON = "5d16d45"
BUILD_RELEASE = """
from pathlib import Path
from contrib.debian import build
build.lay_out(Path.cwd() / "tree")
build.pack(Path.cwd() / "tree", "0.3.0", Path.cwd(), "none")
"""
RECEIVER = """
cd /srv
openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=localhost \\
    -addext subjectAltName=DNS:localhost -keyout chat.key -out chat.crt
echo 'server { listen 127.0.0.1:9443 ssl; access_log /srv/alerts; return 204;
    ssl_certificate /srv/chat.crt; ssl_certificate_key /srv/chat.key; }' >/etc/nginx/conf.d/a.conf
systemctl restart nginx
"""


@pytest.fixture(scope="module", params=["bullseye", "bookworm", "trixie"])
def host(request, tmp_path_factory):
    with hosts.boot(tmp_path_factory.mktemp("host"), request.param) as host:
        install_certmesh(host)
        hosts.start_primary(host)
        hosts.add_site_and_login(host)
        yield host


def test_site_and_login_work_with_the_bundled_python(host):
    hosts.check_site_and_login(host)
    versions = run_json(host, "certmesh", "version")
    assert versions["python"].startswith("3.15.")
    assert versions["bundled"].startswith("revision 1")
    assert "memory sharing is active" in host.run("certmesh", "doctor", "-v").stdout
    assert host.check_output("dpkg", "--verify", "certmesh") == ""


def test_alert_reaches_a_server_that_only_the_system_store_trusts(host):
    shell(host, RECEIVER)
    host.check_output(*CERTMESH, "notify", "add", "webhook", "https://localhost:9443/", "--no-test")
    assert host.run(*CERTMESH, "notify", "test").returncode != 0
    assert shell(host, "cat /srv/alerts") == ""
    shell(host, "cp /srv/chat.crt /usr/local/share/ca-certificates; update-ca-certificates")
    # The node sends this one from inside its sandbox.
    host.check_output(*CERTMESH, "hook", "add", "broken", "--", "/bin/false")
    host.run(*CERTMESH, "cert", "renew")
    eventually(lambda: "POST" in shell(host, "cat /srv/alerts"), hosts.WAIT_S)
    host.check_output(*CERTMESH, "hook", "remove", "broken", "--yes")


def test_reinstallation_says_what_to_run_and_purge_lists_keys(tmp_path):
    with hosts.boot(tmp_path, "bullseye") as host:
        host.check_output("sh", "-c", "cat >/srv/c.deb; dpkg -i /srv/c.deb", given=build_package())
        hosts.start_primary(host)
        hosts.add_site_and_login(host)
        hosts.check_removal_and_return(host, "dpkg --remove certmesh", "dpkg -i /srv/c.deb")
        shell(host, "certmesh down; dpkg --remove certmesh")
        assert "/etc/ssl/certmesh/wiki" in shell(host, "dpkg --purge certmesh 2>&1")
        assert shell(host, "find /var/lib -maxdepth 1 -name 'certmesh*'") == ""


def is_crl_test_due(host) -> bool:
    sites = json.loads(shell(host, "cat /var/lib/certmesh/certs/_services/wiki/sites.json"))
    return any(site["result"] != "public" for site in sites)


def measure_idle_memory_kb(host) -> int:
    """Return the PSS of a restarted node, once it has stopped changing."""
    shell(host, "systemctl restart certmesh")
    host.check_output(*CERTMESH, *UP)

    def sample() -> int:
        script = "sleep 5; for pid in $(pgrep -u certmesh); do cat /proc/$pid/smaps_rollup; done"
        return sum(map(int, re.findall(r"(?m)^Pss: +(\d+)", shell(host, script))))

    return eventually(lambda: abs(sample() - (last := sample())) < 500 and last, hosts.WAIT_S)


def test_package_replaces_a_running_release_and_survives_a_release_upgrade(tmp_path):
    (source := tmp_path / "source").mkdir()
    archive = subprocess.check_output(("git", "archive", RELEASE_ON_SYSTEM_PYTHON), cwd=CHECKOUT)
    subprocess.run(("tar", "-x"), input=archive, cwd=source, check=True)
    # That release packs its virtual environment, for the distribution's Python.
    subprocess.run(
        ("make", "venv-dev", "PYTHON=/usr/bin/python3"), cwd=source, env=ORIGINAL, check=True
    )
    subprocess.run((".venv/bin/python", "-c", BUILD_RELEASE), cwd=source, check=True)
    with hosts.boot(tmp_path, "bookworm") as host:
        install_certmesh(host, next(source.glob("*.deb")).read_bytes())
        hosts.start_primary(host)
        hosts.add_site_and_login(host, first_program="tee")
        old_kb = measure_idle_memory_kb(host)

        install_certmesh(host)
        hosts.check_site_and_login(host)
        assert not host.path_exists("/usr/lib/certmesh/lib/python3.11")
        # A renewal ends with a CRL test, which would otherwise run in the restarted node.
        eventually(lambda: not is_crl_test_due(host), hosts.WAIT_S)
        new_kb = measure_idle_memory_kb(host)
        sys.stdout.write(f"idle primary: {old_kb} kB with 0.3.0, {new_kb} kB now\n")
        assert new_kb <= 0.84 * old_kb  # the limit of 0.4.0 was 0.8, and 0.5.0 may use 5% more

        apt = "DEBIAN_FRONTEND=noninteractive apt-get -qy --no-install-recommends full-upgrade"
        done = host.run("sh", "-c", apt, timeout_s=1200)
        assert done.returncode == 0, done.stdout[-2000:] + done.stderr
        assert shell(host, "cat /etc/debian_version").startswith("13.")
        assert hosts.can_log_in(host, "alice")
        host.reboot()
        hosts.check_site_and_login(host)
