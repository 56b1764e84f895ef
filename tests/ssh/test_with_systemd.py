"""SSH on the packaged node: a sandboxed, unprivileged service that reloads sshd through polkit.

Everything happens in a disposable container. Building the package is slow, so only `make ssh` runs
this test.
"""

import json
import os
import shutil
import subprocess
from pathlib import Path

import pytest

from contrib.debian.build import lay_out, pack
from tests.packaging import test_deb
from tests.packaging.systemd_container import boot_container
from tests.services.third_party_programs import DOWNLOAD_DIR
from tests.support import eventually

PROGRAMS = (DOWNLOAD_DIR / "openssh/trixie").resolve()
"""This release serves a renewed certificate only after a reload."""
pytestmark = [
    *test_deb.pytestmark,
    pytest.mark.skipif("OPENSSH_SUITES" not in os.environ, reason="run by make ssh"),
    pytest.mark.skipif(not PROGRAMS.exists(), reason="OpenSSH is not unpacked (make services)"),
    pytest.mark.skipif(not test_deb.POLKIT.exists(), reason="polkitd is not installed"),
    pytest.mark.skipif(not shutil.which("ssh-keyscan"), reason="openssh-client is not installed"),
]
SETUP_SCRIPT = f"""
rm -rf /etc/ssh
mkdir -p /etc/ssh/sshd_config.d /etc/ssh/ssh_config.d /run/sshd /srv/keys
getent passwd sshd || useradd --system sshd
useradd --password NP deploy
echo "127.0.0.1 localhost atlas" >/etc/hosts
ln -sf {PROGRAMS}/usr/sbin/sshd /usr/local/sbin/sshd
echo 'Include /etc/ssh/ssh_config.d/*.conf' >/etc/ssh/ssh_config
cat >/etc/ssh/sshd_config <<END
Include /etc/ssh/sshd_config.d/*.conf
AuthorizedKeysFile /srv/keys/plain.pub
SshdSessionPath {PROGRAMS}/usr/lib/openssh/sshd-session
SshdAuthPath {PROGRAMS}/usr/lib/openssh/sshd-auth
END
cat >/etc/systemd/system/ssh.service <<'END'
[Service]
ExecStart=/usr/local/sbin/sshd -D
ExecReload=/bin/sh -c 'kill -HUP $MAINPID'
END
ssh-keygen -A
for key in plain alice; do ssh-keygen -q -N '' -t ed25519 -f /srv/keys/$key; done
systemctl daemon-reload
systemctl start ssh
"""
SSH = ("ssh", "-oBatchMode=yes", "-oUserKnownHostsFile=/dev/null", "-oIdentitiesOnly=yes")


def test_packaged_node_renews_under_systemd_sandbox_and_ssh_login_survives_purge(
    tmp_path: Path,
) -> None:
    lay_out(tmp_path / "tree")
    package = pack(tmp_path / "tree", "1.0.0", tmp_path, "none").read_bytes()
    programs = subprocess.run(("tar", "-cP", PROGRAMS), capture_output=True, check=True).stdout
    (tmp_path / "root").mkdir()
    with boot_container(tmp_path / "root") as machine:
        if machine is None:
            pytest.skip("cannot start systemd in a namespace")
        run = machine.check_output

        def can_log_in(key: str, *options: str) -> bool:
            login = (*SSH, *options, "-i", f"/srv/keys/{key}", "deploy@atlas", "true")
            return machine.run(*login).returncode == 0

        def get_served_serial() -> str:
            rows = json.loads(run("certmesh", "ssh", "list", "--json"))["certificates"]
            report = rows[0]["report"]
            assert (report["state"], report["serial"]) == ("served", rows[0]["serial"]), report
            return str(report["serial"])

        run("tar", "-xP", given=programs)
        run("sh", "-ec", SETUP_SCRIPT)
        test_deb.install_package(machine, package)
        run("certmesh", "init", "home", "--node-name", "atlas", "--json")
        run("certmesh", "up", "--timeout", "3m")
        assert not can_log_in("plain")  # the host key is unknown

        run("certmesh", "ssh", "enable", "--allow", "deploy=admins", "--timeout", "3m")
        sign = ("ssh", "sign", "alice", "/srv/keys/alice.pub", "--role", "admins")
        run("certmesh", "--operator", "ann", *sign)
        assert can_log_in("alice")
        before = eventually(get_served_serial, within_s=60)
        run("sh", "-ec", "rm /etc/ssh/ssh_host_ed25519_key*; ssh-keygen -A")
        eventually(lambda: get_served_serial() != before, within_s=90)
        assert can_log_in("alice")
        run("certmesh", "--operator", "ann", "--yes", "ssh", "revoke", "alice", "--wait", "1m")
        assert (can_log_in("alice"), can_log_in("plain")) == (False, True)

        run("dpkg", "--purge", "certmesh")
        eventually(lambda: can_log_in("plain", "-oStrictHostKeyChecking=no"), within_s=30)
        left = run("find", "/etc", "-type", "f", "-path", "*certmesh*")
        assert left == "/etc/ssh/certmesh/live/users.krl\n"
