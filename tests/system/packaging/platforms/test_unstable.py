"""Debian unstable with sudo-rs and the Rust coreutils, which stands in for Ubuntu 26.04."""

import re

import pytest

from broker.cli.commands.cert.services import presets
from broker.common.runtime.exit_codes import Exit
from tests.support.packaging.debian_package import install_certmesh, needs_debian_host
from tests.system.packaging.platforms import hosts
from tests.system.packaging.platforms.hosts import SITE, shell

pytestmark = needs_debian_host
# Ubuntu keeps GNU's cp, mv and rm, and takes the other four from other packages.
USE_RUST_TOOLS = """
for tool in /usr/lib/cargo/bin/coreutils/*; do
    case ${tool##*/} in cp | mv | rm | hostname | kill | more | uptime) continue ;; esac
    ln -sf "$tool" /usr/bin/
done
ln -s sudo-rs /usr/bin/sudo
useradd -m ann
echo 'ann ALL=(ALL:ALL) NOPASSWD: ALL' >>/etc/sudoers-rs
chmod 440 /etc/sudoers-rs
"""
PROFILES = "/srv/profiles/etc/apparmor.d"
OPTIONAL_PROFILES = "/srv/profiles/usr/share/apparmor/extra-profiles"
KEY_READERS = {
    "mariadb": f"{PROFILES}/mariadbd",
    "mosquitto": f"{PROFILES}/mosquitto",
    "postfix": f"{OPTIONAL_PROFILES}/postfix-smtpd",
    "dovecot": f"{OPTIONAL_PROFILES}/usr.lib.dovecot.config",
}
UNCONFINED = ("nginx", "apache2", "haproxy", "postgres", "caddy", "slapd", "cockpit-ws")
GLOB_PARTS = {"**": ".*", "*": "[^/]*", "?": "[^/]", "{": "(?:", ",": "|", "}": ")"}


@pytest.fixture(scope="module")
def host(tmp_path_factory):
    with hosts.boot(tmp_path_factory.mktemp("host"), "sid") as host:
        shell(host, USE_RUST_TOOLS)
        yield host


def run_as_ann(host, script):
    return host.run("runuser", "-u", "ann", "--", "bash", "-ec", f"cd; {script}")


def parse_profiles(host, path):
    """Return the parser's description of profiles, which it does not load into the kernel."""
    parser = ("apparmor_parser", "--skip-kernel-load", "--skip-cache", "-d")
    return host.check_output(*parser, "--base", PROFILES, "--Include", PROFILES, path)


def may_read(description, path):
    def translate(part):
        return GLOB_PARTS.get(part[0]) or re.escape(part[0])

    globs = re.findall(r"^Perms:\s+r\w*:r.*Name:\s+\((.*)\)$", description, re.MULTILINE)
    return any(re.fullmatch(re.sub(r"\*\*|.", translate, glob), path) for glob in globs)


def test_user_with_sudo_sets_up_a_site_and_a_login(host):
    assert "sudo-rs" in run_as_ann(host, "sudo --version").stdout
    assert "uutils" in shell(host, "install --version")
    install_certmesh(host)
    for command in ("init home --yes", "up --timeout 5m"):
        done = run_as_ann(host, f"sudo certmesh {command}")
        assert done.returncode == Exit.OK, done.stderr
    added = run_as_ann(host, f"sudo certmesh cert add wiki --name {SITE} --for nginx --timeout 3m")
    pasted = run_as_ann(host, added.stdout[added.stdout.index("\nsudo ") :])
    assert pasted.returncode == 0, pasted.stdout + pasted.stderr
    assert "ann" in host.check_output("certmesh", "audit", "show").split()
    hosts.add_login(host)
    hosts.check_site_and_login(host)


@pytest.mark.parametrize("program", KEY_READERS)
def test_profile_lets_the_server_read_the_presets_directory(host, program):
    description = parse_profiles(host, KEY_READERS[program])
    directory = presets.load("debian")[program].directory.format(label="web")
    assert may_read(description, f"{directory}/key.pem")
    assert may_read(description, f"{directory}/fullchain.pem")
    assert not may_read(description, "/srv/elsewhere/key.pem")


def test_no_package_enables_a_profile_for_the_other_servers(host):
    text = shell(host, f"find {PROFILES} -maxdepth 1 -type f -exec cat {{}} +")
    headers = "\n".join(re.findall(r"^(?:profile |/).*\{$", text, re.MULTILINE))
    assert "/usr/sbin/mariadbd" in headers
    assert [server for server in UNCONFINED if server in headers] == []
