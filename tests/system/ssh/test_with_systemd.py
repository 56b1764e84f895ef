"""SSH on the packaged node, with Debian's own sshd units under a real systemd.

The node is a sandboxed service that is not root. Everything happens in a disposable container.
After every command, the logins that worked before it must still work, and sshd must listen where it
did.
"""

import json
import shlex
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from broker.common.host import openssh
from tests.support.login import programs
from tests.support.packaging import debian_package
from tests.support.packaging.systemd_container import SystemdContainer, boot_container
from tests.support.polling import eventually
from tests.support.services.third_party_programs import DOWNLOAD_DIR, find_program_or_skip_test

RELEASES = (DOWNLOAD_DIR / "openssh").resolve()
SUITES = ("bookworm", "trixie")
pytestmark = [
    *debian_package.needs_debian_host,
    pytest.mark.skipif(
        not all((RELEASES / suite).exists() for suite in SUITES),
        reason="OpenSSH is not unpacked (make services)",
    ),
    pytest.mark.skipif(not debian_package.POLKIT.exists(), reason="polkitd is not installed"),
    pytest.mark.skipif(not shutil.which("ssh-keyscan"), reason="openssh-client is not installed"),
]
PORT = 2222
WAIT_S = 120
DROP_INS = openssh.SERVER_DROP_IN.parent
PREPARE_MACHINE = """
getent passwd sshd || useradd --system sshd
rm -rf /home/deploy
useradd --create-home --password NP deploy
echo "127.0.0.1 localhost atlas" >/etc/hosts
mkdir -p /srv/keys
ssh-keygen -q -N '' -t ed25519 -f /srv/keys/plain
install -D --mode=644 /srv/keys/plain.pub /home/deploy/.ssh/authorized_keys
"""
INSTALL_SSHD = """
systemctl stop ssh.socket ssh.service || true
rm -rf /etc/ssh /etc/systemd/system/ssh.socket.d /usr/sbin/sshd /srv/known_hosts
mkdir -p /etc/ssh/sshd_config.d /etc/ssh/ssh_config.d /usr/lib/openssh
cp {release}/usr/sbin/sshd /usr/sbin/
cp {release}/etc/default/ssh /etc/default/
find {release}/usr/lib/openssh -name 'sshd-*' -exec cp {{}} /usr/lib/openssh ';'
find {release} -path '*/systemd/system/ssh*' -exec cp {{}} /lib/systemd/system ';'
echo 'Include /etc/ssh/ssh_config.d/*.conf' >/etc/ssh/ssh_config
echo 'Include /etc/ssh/sshd_config.d/*.conf' >/etc/ssh/sshd_config
# The tests fail many logins on purpose, which newer servers would penalize.
test ! -e {release}/usr/lib/openssh/sshd-session ||
    echo 'PerSourcePenalties no' >>/etc/ssh/sshd_config
ssh-keygen -A
"""
START = {
    # In both cases, sshd_config does not have the port.
    "service": f"echo 'SSHD_OPTS=-p {PORT}' >/etc/default/ssh",
    "socket": "mkdir /etc/systemd/system/ssh.socket.d; "
    f"printf '[Socket]\\nListenStream=\\nListenStream={PORT}\\n' "
    ">/etc/systemd/system/ssh.socket.d/port.conf",
}
ISSUER = "https://id.example.org:8443"
PREPARE_SIGN_IN = """
echo '127.0.0.1 id.example.org ca.home.internal' >>/etc/hosts
mkdir /srv/provider
cd /srv/provider
new='openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes'
$new -subj /CN=Public -keyout ca.key -out ca.crt -addext keyUsage=keyCertSign
$new -subj /CN=id -keyout provider.key -out provider.crt -CA ca.crt -CAkey ca.key \\
    -addext basicConstraints=CA:FALSE -addext subjectAltName=DNS:id.example.org
systemd-run --unit=provider {provider}
useradd --create-home --home-dir /srv/alice alice
install {step} {browser} /usr/local/bin
printf '#!/bin/sh\\nLOGIN_AS=alice exec /usr/bin/python3 /usr/local/bin/browser.py "$1"' |
    install /dev/stdin /usr/local/bin/xdg-open
systemd-run --unit=agent --uid=alice ssh-agent -D -a /srv/alice/agent
"""


class Host:
    """The container. `logins` are the keys that must be able to log in after each command."""

    def __init__(self, machine: SystemdContainer, suite: str, unit: str) -> None:
        self.machine, self.logins = machine, {"plain"}
        self.name = f"{suite}-{unit}"
        self._verb = "restart" if unit == "socket" else "reload"
        self.sh(INSTALL_SSHD.format(release=RELEASES / suite))
        self.sh(f"{START[unit]}; systemctl daemon-reload; systemctl start ssh.{unit}")
        self.remember_host_keys()
        self._listeners = self._list_listeners()

    def sh(self, script: str) -> str:
        return self.machine.check_output("sh", "-ec", script)

    def remember_host_keys(self) -> None:
        self.sh(f"sed 's/^/[atlas]:{PORT} /' /etc/ssh/ssh_host_*.pub >/srv/known_hosts")

    def _list_listeners(self) -> set[str]:
        sockets = self.sh(f"ss -Hltn '( sport = :22 or sport = :{PORT} )'").splitlines()
        return {line.split()[3] for line in sockets}

    def can_log_in(self, key: str, known_hosts: str = "/srv/known_hosts") -> bool:
        settings = ("BatchMode=yes", "IdentitiesOnly=yes", "ConnectTimeout=30", f"Port={PORT}")
        options = [f"-o{s}" for s in (*settings, f"UserKnownHostsFile={known_hosts}")]
        login = ("ssh", *options, "-i", f"/srv/keys/{key}", "deploy@atlas", "true")
        return self.machine.run(*login).returncode == 0

    def assert_nobody_is_locked_out(self) -> None:
        assert self.machine.run("systemctl", "is-failed", "ssh.service", "ssh.socket").returncode
        assert self._list_listeners() == self._listeners
        assert [key for key in self.logins if not self.can_log_in(key)] == []

    def certmesh(self, *arguments: str, status: int = 0) -> dict[str, Any]:
        done = self.machine.run("certmesh", "--operator", "ann", "--json", *arguments)
        assert done.returncode == status, f"{arguments}\n{done.stdout}{done.stderr}"
        self.assert_nobody_is_locked_out()
        return dict(json.loads(done.stdout or "{}"))

    def enable(self, *options: str, status: int = 0) -> dict[str, Any]:
        return self.certmesh("ssh", "enable", "--timeout", "3m", *options, status=status)

    def add_user(self, name: str) -> str:
        """Certify a new key that can log in, and return its name, which is also the label."""
        key = f"{name}-{self.name}"
        self.sh(f"ssh-keygen -q -N '' -t ed25519 -f /srv/keys/{key}")
        self.logins.add(key)
        self.certmesh("ssh", "sign", key, f"/srv/keys/{key}.pub", "--role", "admins")
        return key

    def reload_sshd(self) -> None:
        self.sh(f"systemctl reset-failed ssh; systemctl {self._verb} ssh")
        eventually(lambda: self.can_log_in("plain"), WAIT_S)

    def wait_for_report(self, **expected: object) -> dict[str, Any]:
        def check() -> dict[str, Any]:
            report = json.loads(self.sh(f"cat {openssh.STATUS_FILE}"))["report"]
            assert {name: report[name] for name in expected} == expected, report
            return dict(report)

        return eventually(check, WAIT_S)

    def list_doctor_states(self) -> set[str]:
        findings = json.loads(self.machine.run("certmesh", "doctor", "--json").stdout)["findings"]
        return {finding["state"] for finding in findings if finding["check"] == "ssh"}


def copy_if_missing(container: SystemdContainer, *paths: Path | str) -> None:
    for path in paths:
        if not container.path_exists(str(path)):  # it is on another file system
            archive = subprocess.run(("tar", "-cP", path), capture_output=True, check=True)
            container.check_output("tar", "-xP", given=archive.stdout)


@pytest.fixture
def machine(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SystemdContainer]:
    """One per test, because their new host keys would together exceed a host's issuance quota."""
    with boot_primary(tmp_path_factory.mktemp("ssh")) as container:
        yield container


@contextmanager
def boot_primary(directory: Path) -> Iterator[SystemdContainer]:
    (directory / "root").mkdir()
    with boot_container(directory / "root") as container:
        copy_if_missing(container, *(RELEASES / suite for suite in SUITES))
        container.check_output("sh", "-ec", PREPARE_MACHINE)
        debian_package.install_certmesh(container)
        container.check_output("certmesh", "init", "home", "--node-name", "atlas", "--json")
        container.check_output("certmesh", "up", "--timeout", "3m")
        yield container


@pytest.fixture
def disabled_afterward(machine: SystemdContainer) -> Iterator[SystemdContainer]:
    yield machine
    if any(machine.path_exists(str(one)) for one in (openssh.SETUP_FILE, openssh.SERVER_DROP_IN)):
        machine.run("certmesh", "--yes", "ssh", "disable", "--readmit-revoked")


@pytest.mark.parametrize(
    ("suite", "unit"),
    [
        pytest.param("bookworm", "service", marks=pytest.mark.journey),
        ("bookworm", "socket"),
        ("trixie", "service"),
        ("trixie", "socket"),
    ],
)
def test_logins_survive_enable_renewal_revocation_and_disable(
    disabled_afterward: SystemdContainer, suite: str, unit: str
) -> None:
    host = Host(disabled_afterward, suite, unit)
    # A socket has not started sshd yet.
    enabled = host.enable("--allow", "deploy=admins")
    assert {"address": "127.0.0.1", "port": PORT} in enabled["endpoints"]
    first = host.wait_for_report(state="served", uses_user_ca="yes", uses_user_krl="yes")
    alice = host.add_user("alice")
    assert host.can_log_in(alice, known_hosts="/dev/null")

    # The node makes sshd serve a new certificate without root.
    host.sh("rm /etc/ssh/ssh_host_ed25519_key*; ssh-keygen -A")
    host.remember_host_keys()
    served = {"state": "served", "uses_user_krl": "yes"}
    eventually(lambda: host.wait_for_report(**served)["serial"] != first["serial"], WAIT_S)
    assert host.can_log_in(alice, known_hosts="/dev/null")
    host.assert_nobody_is_locked_out()

    # A later drop-in takes over RevokedKeys.
    host.sh(f"touch /etc/ssh/revoked; echo RevokedKeys /etc/ssh/revoked >{DROP_INS}/00-other.conf")
    host.reload_sshd()
    assert "00-other.conf" in host.wait_for_report(state="stale", uses_user_krl="no")["detail"]
    revoke = ("--yes", "ssh", "revoke", alice, "--wait")
    assert host.certmesh(*revoke, "0s", status=8)["enforced_by"] == 0
    host.sh(f"rm {DROP_INS}/00-other.conf")
    host.wait_for_report(uses_user_krl="unknown")  # sshd still has the other list
    assert host.can_log_in(alice)
    host.reload_sshd()
    host.logins.remove(alice)
    host.wait_for_report(**served)
    assert host.certmesh(*revoke, "1m")["enforced_by"] == 1
    assert not host.can_log_in(alice)

    host.certmesh("--yes", "ssh", "disable")
    assert not host.can_log_in("plain", known_hosts="/dev/null")


def test_revoked_key_stays_refused_after_disable_and_a_purge(tmp_path: Path) -> None:
    with boot_primary(tmp_path) as machine:
        host = Host(machine, "bookworm", "service")
        host.enable("--allow", "deploy=admins")
        host.sh("ssh-keygen -q -N '' -t ed25519 -f /srv/keys/lost")
        host.sh("cat /srv/keys/lost.pub >>/home/deploy/.ssh/authorized_keys")
        # As in a hardened unit, this ssh cannot set its groups.
        login = f"ssh -oBatchMode=yes -p{PORT} -i /srv/keys/lost deploy@atlas true"
        host.sh(f"setpriv --bounding-set=-setgid --inh-caps=-setgid {login}")
        host.certmesh("--yes", "ssh", "revoke", "--key", "/srv/keys/lost.pub", "--wait", "1m")
        host.certmesh("--yes", "trust", "install")

        host.certmesh("--yes", "ssh", "disable")
        assert not host.can_log_in("lost")
        host.certmesh("--yes", "ssh", "disable", "--readmit-revoked")
        eventually(lambda: host.can_log_in("lost"))
        host.enable("--allow", "deploy=admins")

        output = host.sh(f"dpkg --purge certmesh 2>&1; rm -r {openssh.CERTMESH_DIR}")
        host.assert_nobody_is_locked_out()
        assert not host.can_log_in("lost")
        assert str(openssh.KEPT_KRL) in output
        assert "rm /usr/local/share/ca-certificates/certmesh-home-" in output

        host.sh(f"rm {openssh.SERVER_DROP_IN}")
        host.reload_sshd()
        eventually(lambda: host.can_log_in("lost"))


def test_node_claims_only_what_it_knows_and_never_loads_an_unfinished_edit(
    disabled_afterward: SystemdContainer,
) -> None:
    host = Host(disabled_afterward, "trixie", "socket")
    private = f"{DROP_INS}/50-cloud-init.conf"
    host.sh(f"umask 077; echo 'PasswordAuthentication no' >{private}")
    host.enable("--allow", "deploy=admins")
    host.wait_for_report(state="served", uses_user_krl="yes")
    host.add_user("bob")
    assert host.list_doctor_states() == {"ok"}

    host.sh(f"printf 'Match User deploy\\nRevokedKeys /dev/null\\n' >>{private}")
    host.reload_sshd()
    assert private in host.wait_for_report(uses_user_krl="unknown")["detail"]
    assert "fail" in host.list_doctor_states()  # root can read the file

    # With this file, a restart would leave the host without sshd.
    host.sh(f"echo Nonsense yes >{private}")
    host.sh("rm /etc/ssh/ssh_host_ed25519_key*; ssh-keygen -A; cat /srv/known_hosts >/srv/earlier")
    host.remember_host_keys()
    host.sh("cat /srv/earlier >>/srv/known_hosts")
    assert private in host.wait_for_report(state="stale")["detail"]
    host.enable("--yes", status=9)
    host.sh(f"echo 'PasswordAuthentication no' >{private}")
    host.enable(status=2)  # the edit needs a confirmation
    host.enable("--yes")
    host.wait_for_report(state="served", uses_user_krl="yes")


def test_enable_repairs_a_deleted_directory(disabled_afterward: SystemdContainer) -> None:
    Host(disabled_afterward, "bookworm", "service").enable("--allow", "deploy=admins")
    host = Host(disabled_afterward, "bookworm", "service")  # deletes /etc/ssh
    host.enable("--allow", "deploy=admins")
    host.wait_for_report(state="served", uses_user_krl="yes")


def test_person_signs_in_at_a_provider_whose_ca_is_in_the_system_store(
    disabled_afterward: SystemdContainer,
) -> None:
    machine, step = disabled_afterward, find_program_or_skip_test("step")
    provider = programs.build_provider_command(ISSUER, Path("/srv/provider"))
    browser = programs.HERE / "browser.py"
    copy_if_missing(machine, step, browser, *provider[:3])
    host = Host(machine, "bookworm", "service")
    host.sh(PREPARE_SIGN_IN.format(provider=shlex.join(provider), step=step, browser=browser))
    host.enable("--allow", "deploy=admins")
    eventually(lambda: host.sh("ss -Hltn sport = :8443"))

    enable = f"login enable --issuer {ISSUER} --client-id certmesh --role ops=admins".split()
    refused = machine.run("certmesh", "--operator", "ann", *enable)
    assert "unable to get local issuer" in refused.stderr
    host.sh("cp /srv/provider/ca.crt /usr/local/share/ca-certificates; update-ca-certificates")
    enabled = host.certmesh(*enable)
    assert enabled["warnings"] == []

    as_alice = ("runuser", "-u", "alice", "--", "env", "SSH_AUTH_SOCK=/srv/alice/agent")
    for command in enabled["setup"]["laptop_commands"]:
        machine.check_output(*as_alice, *shlex.split(command.removesuffix(" --install")))
    login = (*as_alice, "ssh", "-oBatchMode=yes", f"-p{PORT}", "deploy@atlas", "whoami")
    assert machine.check_output(*login) == "deploy\n"

    blocked = host.certmesh("--yes", "login", "block", "alice@example.org", "--wait", "1m")
    assert blocked["enforcement"]["ssh"]["enforced_by"] == 1
    assert "Permission denied" in machine.run(*login).stderr
    assert "is blocked" in machine.run(*as_alice, "step", "ssh", "login", "--force").stderr
    host.certmesh("login", "disable")


def test_options_on_the_command_line_of_sshd_are_seen_from_the_sandbox_and_purge_keeps_logins(
    machine: SystemdContainer,
) -> None:
    host = Host(machine, "bookworm", "service")
    host.enable("--allow", "deploy=admins")
    host.sh(f"echo 'SSHD_OPTS=-p {PORT} -o RevokedKeys=/dev/null' >/etc/default/ssh")
    host.sh("systemctl restart ssh")
    assert "command line" in host.wait_for_report(uses_user_krl="no")["detail"]
    host.certmesh("ca", "destroy", "--mesh", "home", "--yes", status=9)

    host.sh("dpkg --purge certmesh")
    host.assert_nobody_is_locked_out()
    left = set(host.sh("find /etc -type f -path '*certmesh*'").split())
    # The drop-in stays if an earlier test has revoked a key.
    assert left - {"/etc/ssh/sshd_config.d/50-certmesh.conf"} == {str(openssh.USER_KRL)}
    assert "certmesh" not in host.sh("sshd -T")
