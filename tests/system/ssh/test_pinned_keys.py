"""What the client's settings do to pinned host keys: real ssh and sshd over a pipe, and no node."""

import os
import subprocess
from pathlib import Path

import pytest
from cryptography.hazmat.primitives.serialization import load_ssh_public_key

from broker.cli.ssh import config, pinned_keys, plan, server
from broker.common.host import openssh
from broker.wire.people.ssh import SSHTrustView
from broker.wire.people.ssh_formats import encode_krl, hash_public_key
from broker.wire.people.ssh_trust import SSHAnchors, SSHAuthority, SSHRevocations, SSHTrust
from tests.support.services.third_party_programs import DOWNLOAD_DIR
from tests.system.ssh.lab import SUITES

pytestmark = pytest.mark.long

SSHD = """mount -t tmpfs -o mode=755 none /run; mkdir /run/sshd
echo 'sshd:*:64121:65534::/run/sshd:/bin/false' >/run/passwd; mount --bind /run/passwd /etc/passwd
exec {sshd} -i -f /dev/null -h $PWD/ecdsa -h $PWD/ed25519 -c $PWD/ed25519-cert.pub
"""


def keygen(*arguments: str) -> None:
    subprocess.run(("ssh-keygen", "-q", *arguments), check=True)


@pytest.fixture(autouse=True, params=SUITES)
def _host(request, tmp_path, monkeypatch):
    """Move /etc/ssh to the working directory, and create the keys of a server named nas."""
    programs = DOWNLOAD_DIR / "openssh"
    monkeypatch.setenv("PATH", f"{programs / request.param}/usr/bin", prepend=os.pathsep)
    monkeypatch.chdir(tmp_path)
    for name in ("CLIENT_DROP_IN", "KNOWN_HOSTS", "HOST_KRL", "USER_CAS", "PRINCIPALS_DIR"):
        monkeypatch.setattr(openssh, name, tmp_path / name)
    monkeypatch.setattr(openssh, "SERVER_DROP_IN", tmp_path / "SERVER_DROP_IN")
    monkeypatch.setattr(config, "CLIENT_CONFIG", tmp_path / "config")
    monkeypatch.setattr(server, "find_daemon", lambda _previous: None)
    monkeypatch.setattr(pinned_keys, "list_files", lambda: [tmp_path / "pins"])
    monkeypatch.setattr(pinned_keys, "HOSTS_FILE", tmp_path / "hosts")
    Path("sshd").write_text(SSHD.format(sshd=programs / "bookworm/usr/sbin/sshd"))
    Path("config").touch()
    for name in ("ca", "other-ca", "ed25519", "ecdsa"):
        keygen("-N", "", "-t", "ecdsa" if name == "ecdsa" else "ed25519", "-f", name)
    certify("ca")


def certify(ca: str) -> None:
    keygen("-s", ca, "-I", "nas", "-h", "-n", "nas", "ed25519.pub")


def pin(hosts: str, key: str = "ecdsa") -> None:
    with Path("pins").open("a") as file:
        file.write(f"{hosts} {Path(f'{key}.pub').read_text()}")


def enable() -> list[str]:
    """Install the client's files as `ssh enable` plans them, and return what it announces."""
    Path("config").write_text(f"Include {openssh.CLIENT_DROP_IN}\n")
    ca = load_ssh_public_key(Path("ca.pub").read_bytes()).public_bytes_raw().hex()
    trust = SSHTrust(SSHAnchors((SSHAuthority("aa", ca, ca),), ("lan",)))
    request = plan.SSHSetupRequest(Path(), "mesh", {}, server.NO_HOST_KEY)
    planned = plan.make(request, None, SSHTrustView(trust, "aa", 1, 1))
    files = config.render_ssh_config_files(planned.setup, planned.known_hosts_files)
    for path in (openssh.KNOWN_HOSTS, openssh.CLIENT_DROP_IN):
        path.write_text(files[path])
    openssh.HOST_KRL.write_bytes(encode_krl(trust.hosts))
    return planned.consequences


def accepts(host: str, *options: str) -> bool:
    """Return whether ssh accepts the host's key, and so gets as far as to be denied a login."""
    settings = ("BatchMode=yes", "UserKnownHostsFile=pins", "PubkeyAuthentication=no")
    settings += ("ProxyCommand=unshare --mount --net sh -e sshd",)
    command = ("ssh", "-F", "config", *(f"-o{setting}" for setting in settings), *options, host)
    log = subprocess.run(command, capture_output=True, text=True, check=False)
    is_accepted = "Permission denied (" in log.stderr
    assert is_accepted or "Host key verification failed" in log.stderr, log.stderr
    return is_accepted


@pytest.mark.parametrize(("host", "ca"), [("alias", "ca"), ("nas", "other-ca")])
def test_pinned_ed25519_key_works_although_the_certificate_does_not(host, ca):
    certify(ca)
    pin(host, "ed25519")
    assert accepts(host)
    announced = enable()
    assert accepts(host)
    pin(f"[{host}]:2222", "ed25519")
    assert accepts(host, "-p2222")
    assert announced == []
    openssh.KNOWN_HOSTS.unlink()
    assert accepts(host)


def test_certificate_works_for_its_name_until_it_is_revoked():
    assert not accepts("nas")
    enable()
    assert (accepts("nas"), accepts("nas", "-p2222"), accepts("alias")) == (True, True, False)
    pin("nas", "other-ca")  # the key from before a reinstallation
    assert accepts("nas")
    revoked = SSHRevocations((hash_public_key(Path("ed25519.pub").read_text()),))
    openssh.HOST_KRL.write_bytes(encode_krl(revoked))
    assert not accepts("nas")


def test_hosts_that_may_break_are_named_first():
    pin("backup,secret")
    keygen("-H", "-f", "pins")
    Path("hosts").write_text("10.0.0.1 backup\n")
    pin("alias.lan,both,example.org,[far]:2222")
    pin("both", "ed25519")
    (announced,) = enable()
    assert "(backup, alias.lan, up to 1 with a hashed name)" in announced
    assert not any(map(accepts, ("backup", "alias.lan")))
    assert all((accepts("both"), accepts("example.org"), accepts("far", "-p2222")))
    assert enable() == []


def test_ssh_needs_no_helper_program():
    """OpenSSH cannot start one where it may not set its groups, as in a hardened unit."""
    enable()
    assert "knownhostscommand" not in config.read_client_options(config.CLIENT_CONFIG)
