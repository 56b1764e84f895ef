"""Minimal Debian systems that run a packaged primary with a site and SSH logins."""

import functools
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from contrib.packages.targets import CHECKOUT
from tests.support.environment import ORIGINAL
from tests.support.packaging.systemd_container import SystemdContainer
from tests.support.polling import eventually
from tests.system.packaging.debian_host import boot_host, run_json

WAIT_S = 180
CERTMESH = ("certmesh", "--operator", "ann")
UP = ("up", "--timeout", "5m")
SITE = "wiki.home.arpa"
PREPARE = """
echo atlas >/etc/hostname; hostname atlas
echo 127.0.0.1 localhost atlas wiki.home.arpa >/etc/hosts
echo force-unsafe-io >/etc/dpkg/dpkg.cfg.d/test
systemctl enable --now ssh nginx
ssh-keygen -q -t ed25519 -N '' -f /root/alice
ssh-keygen -q -t ed25519 -N '' -f /root/plain
install -D /root/plain.pub /root/.ssh/authorized_keys
"""


@functools.cache
def prepare_platform(name: str) -> str:
    """Return a root directory from `contrib/platforms.sh`, which downloads it once."""
    command = ("sh", "contrib/platforms.sh", name)
    return subprocess.check_output(command, cwd=CHECKOUT, env=ORIGINAL, text=True).strip()


@contextmanager
def boot(directory: Path, suite: str) -> Iterator[SystemdContainer]:
    with boot_host(directory, prepare_platform(suite)) as host:
        shell(host, PREPARE)
        yield host


def shell(host: SystemdContainer, script: str) -> str:
    return host.check_output("sh", "-ec", script)


def upload(host: SystemdContainer, file: Path) -> str:
    shutil.copy(file, f"/proc/{host.pid}/root")
    return f"/{file.name}"


def start_primary(host: SystemdContainer) -> None:
    host.check_output(*CERTMESH, "init", "home", "--yes")
    host.check_output(*CERTMESH, *UP)


def add_site_and_login(host: SystemdContainer, first_program: str = "sh") -> None:
    """Paste the printed lines, which begin with `first_program` in the installed release."""
    add = ("cert", "add", "wiki", "--name", SITE, "--for", "nginx", "--timeout", "3m")
    done = host.run(*CERTMESH, *add)
    # These systems have no sudo.
    lines = done.stdout.replace("sudo ", "")
    assert f"\n{first_program} " in lines, (done.stdout, done.stderr)
    shell(host, lines[lines.index(f"\n{first_program} ") :])
    add_login(host)


def add_login(host: SystemdContainer) -> None:
    shell(host, "certmesh ca export >/srv/root.pem")
    host.check_output(*CERTMESH, "ssh", "enable", "--allow", "root=admins,ops", "--yes")
    host.check_output(*CERTMESH, "ssh", "sign", "alice", "/root/alice.pub", "--role", "admins")


def can_log_in(host: SystemdContainer, key: str) -> bool:
    """Alice has only a certificate, and accepts only a host certificate."""
    options = ("-oBatchMode=yes", "-oIdentitiesOnly=yes", "-oUserKnownHostsFile=/dev/null")
    checking = f"-oStrictHostKeyChecking={'yes' if key == 'alice' else 'no'}"
    return host.run("ssh", *options, checking, "-i", f"/root/{key}", "atlas", ":").returncode == 0


def check_site_and_login(host: SystemdContainer) -> None:
    """Check with outside clients that a renewal reaches nginx. This does not start the node."""

    def fetch_serial() -> str:
        verify = f"-CAfile /srv/root.pem -verify_hostname {SITE} -verify_return_error"
        return shell(host, f"openssl s_client {verify} {SITE}:443 | openssl x509 -noout -serial")

    eventually(lambda: run_json(host, "certmesh", "ca", "show").get("state") == "unlocked", WAIT_S)
    before = eventually(fetch_serial)
    host.check_output(*CERTMESH, "cert", "renew", "wiki", "--timeout", "3m")
    eventually(lambda: fetch_serial() != before)
    host.check_output("curl", "-sSf", "--cacert", "/srv/root.pem", f"https://{SITE}/")
    eventually(lambda: can_log_in(host, "alice"))


def check_removal_and_return(host: SystemdContainer, remove: str, install: str) -> None:
    """Remove the package, install it again, and paste the commands that this prints."""
    assert "SSH certificate logins end" in shell(host, f"{remove} 2>&1")
    assert not host.path_exists("/usr/lib/certmesh")
    assert host.run("systemctl", "is-active", "certmesh-deploy.socket").returncode != 0
    assert host.run("pgrep", "-u", "certmesh").stdout == ""
    eventually(lambda: can_log_in(host, "plain"))
    assert not can_log_in(host, "alice")
    printed = shell(host, f"{install} 2>&1").splitlines()
    shell(host, "\n".join(line for line in printed if line.startswith("  certmesh ")))
    check_site_and_login(host)
