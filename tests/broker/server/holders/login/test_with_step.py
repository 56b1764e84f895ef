"""The real `step`, oidc-provider, OpenSSH and nginx, against the real ACME server in-process."""

import os
import shlex
import signal
import socket
import ssl
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

import pytest
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from broker.wire.people import ssh_formats
from tests.support.lab.hosts import lab_skip_reason
from tests.support.login.helpers import ALICE, block, enable, let_time_pass
from tests.support.login.programs import Laptop, open_laptop, run_provider
from tests.support.login.servers import (
    LoginServer,
    get_root_pem,
    serve_login,
    write_provider_certificate,
)
from tests.support.mesh.backup_helpers import take_backup
from tests.support.mesh.failover_helpers import stop_primary_and_await_failover
from tests.support.mesh.in_process_mesh import FakeClock, InProcessMesh, install_fake_clock
from tests.support.mesh.ssh_helpers import certify_own_keys, get_trust
from tests.support.polling import eventually
from tests.support.ports import reserve_ports
from tests.support.revocation.cluster import Cluster, shortened_limits
from tests.support.services import third_party_programs as programs

pytestmark = [pytest.mark.long]

OPENSSH = (programs.DOWNLOAD_DIR / "openssh/trixie/usr").resolve()
SSHD_CONFIG = f"""
HostKey {{0}}/host_key
HostCertificate {{0}}/host_key-cert.pub
TrustedUserCAKeys {{0}}/user_ca
RevokedKeys {{0}}/user_krl
AuthorizedPrincipalsFile {{0}}/principals-%u
AuthorizedKeysFile none
StrictModes no
LogLevel VERBOSE
SshdSessionPath {OPENSSH}/lib/openssh/sshd-session
SshdAuthPath {OPENSSH}/lib/openssh/sshd-auth
"""
# sshd serves one connection on its standard input, with users and a /run of its own.
SSHD_SCRIPT = f"""
mount -t tmpfs -o mode=755 tmpfs /run
mkdir /run/sshd
mount --bind {{0}}/passwd /etc/passwd
mount --bind /dev/null /etc/shadow
mount --bind /dev/null /etc/nsswitch.conf
exec {OPENSSH}/sbin/sshd -i -f {{0}}/sshd_config -E {{0}}/sshd.log
"""
PASSWD = "root:NP:0:0::/run:/bin/sh\nsshd:*:64121:65534::/run/sshd:/bin/false\n"
NGINX_CONFIG = """
daemon off; master_process off; pid {0}/nginx.pid; error_log stderr; events {{}}
http {{
    access_log off; client_body_temp_path {0}; proxy_temp_path {0}; fastcgi_temp_path {0};
    uwsgi_temp_path {0}; scgi_temp_path {0};
    server {{
        listen 127.0.0.1:{1} ssl; ssl_certificate {0}/provider.crt;
        ssl_certificate_key {0}/provider.key; ssl_client_certificate {2}; ssl_verify_client on;
        ssl_verify_depth 2; location / {{ return 200 $ssl_client_s_dn; }}
    }}
}}
"""


@dataclass
class World:
    mesh: InProcessMesh
    server: LoginServer
    laptop: Laptop
    directory: Path
    issuer: str
    provider: ExitStack
    provider_pid: int = 0

    def start_provider(self) -> None:
        """Start or restart the provider, with a new signing key and a new certificate."""
        self.provider.close()
        write_provider_certificate(self.server.broker, self.directory)
        self.provider_pid = self.provider.enter_context(run_provider(self.issuer, self.directory))

    def synchronize_clocks(self) -> None:
        """Set the provider's clock to the mesh's. sshd has the real one, which is later."""
        (self.directory / "offset").write_text(
            str(int((self.mesh.clock.wall() - time.time_ns() / 1e9) * 1000))
        )

    def set_up_laptop(self) -> None:
        pin = self.server.broker.ledger.mesh().pin
        bootstrap = f"step ca bootstrap --ca-url {self.server.url} --fingerprint {pin}"
        self.laptop.run("ssh-add", "-D")
        self.laptop.set_up((bootstrap, "step ssh login", "step ssh config"))

    def set_up_sshd(self, host: str) -> None:
        key, directory = Ed25519PrivateKey.generate(), self.directory
        private = key.private_bytes(
            serialization.Encoding.PEM,
            serialization.PrivateFormat.OpenSSH,
            serialization.NoEncryption(),
        )
        (directory / "host_key").write_bytes(private)
        (directory / "host_key").chmod(0o600)
        (directory / "host_key-cert.pub").write_text(certify_own_keys(self.mesh, host, key))
        (directory / "passwd").write_text(PASSWD)
        (directory / "principals-root").write_text("admins\n")
        (directory / "sshd_config").write_text(SSHD_CONFIG.format(directory))
        (directory / "sshd.sh").write_text(SSHD_SCRIPT.format(directory))

    def can_log_in(self, host: str) -> bool:
        """Give sshd the CA keys and the revocations that the host has now, and try to log in."""
        self.mesh.run(2_000)
        self.synchronize_clocks()
        trust = get_trust(self.mesh[host])
        (self.directory / "user_krl").write_bytes(ssh_formats.encode_krl(trust.users))
        user_ca = ssh_formats.format_trusted_user_ca_keys(trust.anchors)
        (self.directory / "user_ca").write_text(user_ca)
        proxy = shlex.join(("unshare", "--mount", "sh", "-e", str(self.directory / "sshd.sh")))
        done = self.laptop.ssh(f"root@{host}", f"ProxyCommand={proxy}")
        log = (self.directory / "sshd.log").read_text()
        assert done.returncode == 0 or "Permission denied" in done.stdout, (done.stdout, log)
        return done.returncode == 0

    def get_token(self, client: str = "certmesh") -> str:
        options = ("--provider", self.issuer, "--client-id", client, "--client-secret", "")
        scopes = (f"--scope={scope}" for scope in ("openid", "email", "groups"))
        return self.laptop.step("oauth", "--oidc", "--bare", *options, *scopes).split()[-1]


@contextmanager
def open_world(mesh: InProcessMesh, home: Path, host: str) -> Iterator[World]:
    """Enable sign-in, set up sshd on `host`, and sign alice in on a laptop."""
    if reason := lab_skip_reason() or (
        "" if OPENSSH.exists() else "no OpenSSH (try make services)"
    ):
        pytest.skip(reason)
    issuer, broker = f"https://127.0.0.1:{reserve_ports(1)}", mesh["atlas"].broker
    enable(broker, issuer=issuer)
    with (
        serve_login(broker, home / "acme") as server,
        open_laptop(home / "laptop", STEP_LISTEN="127.0.0.1:0") as laptop,
        ExitStack() as provider,
    ):
        world = World(mesh, server, laptop, home, issuer, provider)
        world.start_provider()
        world.synchronize_clocks()
        world.set_up_sshd(host)
        world.set_up_laptop()
        yield world


@contextmanager
def install_early_clock() -> Iterator[FakeClock]:
    """Start the fake clock so early that simulated time never overtakes sshd's real clock."""
    with install_fake_clock() as clock, shortened_limits():
        clock.wall_ns -= 900 * 10**9
        yield clock


@pytest.fixture
def world(home: Path) -> Iterator[World]:
    with install_early_clock() as clock:
        mesh = Cluster.create(home, clock, standby=False)
        with open_world(mesh, home, "cedar") as opened:
            yield opened
        mesh.close()


def test_laptop_signs_in_and_reaches_sshd_without_a_host_key_prompt(world: World) -> None:
    assert world.can_log_in("cedar")
    assert f"ID login:{ALICE}" in (world.directory / "sshd.log").read_text()
    assert "already present" in world.laptop.step("ssh", "login")
    assert "ok" in world.laptop.step("ca", "health")


def test_device_flow_yields_a_client_certificate_that_nginx_accepts(world: World) -> None:
    directory, port, root = world.directory, reserve_ports(1), world.laptop.root
    files = (str(directory / "me.crt"), str(directory / "me.key"))
    assert "Visit" in world.laptop.step("ca", "certificate", "--console", ALICE, *files)
    (config := directory / "nginx.conf").write_text(NGINX_CONFIG.format(directory, port, root))
    command = (programs.find_program_or_skip_test("nginx"), "-e", "stderr", "-c", str(config))
    context = ssl.create_default_context(cadata=get_root_pem(world.server.broker))
    context.load_cert_chain(*files)
    with programs.run_server_process(command, log := directory / "nginx.log"):
        programs.wait_for_port(port, log)
        plain = socket.create_connection(("127.0.0.1", port), 30)
        with context.wrap_socket(plain, server_hostname="127.0.0.1") as connection:
            connection.sendall(b"GET / HTTP/1.0\r\n\r\n")
            answer = connection.makefile().read()
    assert (answer.split()[1], f"CN={ALICE}" in answer) == ("200", True)


def test_step_prints_why_a_sign_in_is_refused_and_gets_no_extra_principal(world: World) -> None:
    laptop, login = world.laptop, ("ssh", "login", "--force")
    assert "your groups ('sales')" in laptop.read_refusal(*login, person="mallory")
    assert "another client" in laptop.read_refusal(*login, "--token", world.get_token("wiki"))
    token, old = world.get_token(), world.get_token()
    unsigned = f"eyJhbGciOiJub25lIn0.{token.split('.')[1]}."
    assert "algorithm 'none'" in laptop.read_refusal(*login, "--token", unsigned)
    laptop.sign_in("--token", token, "--principal", "root", "--not-after", "1000h")
    listed = laptop.run("ssh-add", "-L").stdout
    certificate = serialization.load_ssh_public_identity(listed.encode())
    assert certificate.valid_principals == [b"admins"]
    assert certificate.valid_before == int(world.mesh.clock.wall()) + 16 * 3_600
    assert "already used" in laptop.read_refusal(*login, "--token", token)
    let_time_pass(world.mesh, 660_000)
    assert "correct the clock" in laptop.read_refusal(*login, "--token", old)
    enable(world.server.broker, issuer=world.issuer, scopes=("openid", "email"))
    world.synchronize_clocks()
    assert "no 'groups' claim" in laptop.read_refusal(*login)
    token = world.get_token()
    enable(world.server.broker, issuer=f"https://127.0.0.1:{reserve_ports(1)}")
    assert "is unreachable from the CA" in laptop.read_refusal(*login, "--token", token)


def test_block_ends_access_also_after_an_older_backup_is_restored(world: World) -> None:
    mesh, login = world.mesh, ("ssh", "login", "--force")
    backup = take_backup(mesh["atlas"].broker)
    world.laptop.sign_in()
    assert world.can_log_in("cedar")
    block(mesh["atlas"])
    assert not world.can_log_in("cedar")
    assert "is blocked" in world.laptop.read_refusal(*login)
    mesh.restore("atlas", backup)
    mesh.settle()
    world.server.broker = mesh["atlas"].broker
    assert not world.can_log_in("cedar")
    assert "is blocked" in world.laptop.read_refusal(*login)
    world.laptop.sign_in(person="bob")
    assert world.can_log_in("cedar")


def test_known_person_signs_in_on_a_caretaker(home: Path) -> None:
    with install_early_clock() as clock:
        mesh = InProcessMesh.open(home, clock, "birch")
        mesh.nominate_standby("birch")
        with open_world(mesh, home, "birch") as world:
            mesh.run(2_000)
            stop_primary_and_await_failover(mesh)
            world.server.broker = mesh["birch"].broker
            world.laptop.sign_in()
            assert (mesh["birch"].phase, world.can_log_in("birch")) == ("caretaking", True)
            refusal = world.laptop.read_refusal("ssh", "login", "--force", person="bob")
            assert "certmesh standby promote" in refusal


def test_provider_can_rotate_its_key_or_hang_while_the_ca_keeps_working(world: World) -> None:
    world.start_provider()
    token = world.get_token()
    os.kill(world.provider_pid, signal.SIGSTOP)
    with ThreadPoolExecutor(1) as pool:
        waiting = pool.submit(world.laptop.sign_in, "--token", token)
        eventually(lambda: any(thread.name == "call" for thread in threading.enumerate()))
        world.mesh.renew_now("birch")
        assert world.server.send("/acme/directory").status_code == 200
        assert not waiting.done()
        os.kill(world.provider_pid, signal.SIGCONT)
        waiting.result()
    assert world.can_log_in("cedar")


def test_sign_in_works_before_and_after_a_rollover(world: World) -> None:
    mesh = world.mesh
    assert world.can_log_in("cedar")
    mesh.renewing = True
    mesh.start()
    mesh.run(30_000)
    mesh.finish()
    mesh.run(120_000, until=lambda: mesh.status().phase == "none")
    assert not world.can_log_in("cedar")  # the old SSH CA was retired without waiting
    world.server.renew_certificate()
    world.start_provider()
    world.set_up_sshd("cedar")
    world.set_up_laptop()
    assert world.can_log_in("cedar")
