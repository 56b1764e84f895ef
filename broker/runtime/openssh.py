"""certmesh's files below /etc/ssh, and how to probe and reload the local sshd.

Everything that grants access belongs to root. The node's user owns only `LIVE_DIR`. A missing or
truncated `USER_KRL` makes sshd refuse every public key, so files are only ever replaced atomically
and that one is never deleted.
"""

import os
import select
import signal
import subprocess
from collections.abc import Callable, Sequence
from pathlib import Path

import msgspec

from broker.errors import InternalError, MalformedMessageError, NotFoundError, UnavailableError
from broker.runtime.files import write_atomic
from broker.wire.base import Body
from broker.wire.json_files import decode_json
from broker.wire.ssh_formats import encode_krl
from broker.wire.ssh_trust import SSHAnchors, SSHHostReport, SSHTrust

SSH_DIR = Path("/etc/ssh")
SERVER_DROP_IN = SSH_DIR / "sshd_config.d/50-certmesh.conf"
CLIENT_DROP_IN = SSH_DIR / "ssh_config.d/50-certmesh.conf"
CERTMESH_DIR = SSH_DIR / "certmesh"
SETUP_FILE = CERTMESH_DIR / "setup.json"
KNOWN_HOSTS = CERTMESH_DIR / "known_hosts"
USER_CAS = CERTMESH_DIR / "user_ca.pub"
PRINCIPALS_DIR = CERTMESH_DIR / "principals"
LIVE_DIR = CERTMESH_DIR / "live"
HOST_CERTIFICATE = LIVE_DIR / "host-cert.pub"
HOST_KRL = LIVE_DIR / "hosts.krl"
USER_KRL = LIVE_DIR / "users.krl"
STATUS_FILE = LIVE_DIR / "status.json"
LOCK_FILE = LIVE_DIR / ".lock"

PUBLIC_FILE_MODE = 0o644
FILE_BYTES_MAX = 1 << 20
TOOL_TIMEOUT_S = 15
PROBE_TIMEOUT_S = 5
PROBE_DELAYS_MS = (100, 400, 1_000, 2_000)
"""Waits for sshd to listen again. There are few, since it penalizes clients that do not log in."""
ENABLE_HINT = "sudo certmesh ssh enable"


class SSHServer(Body, frozen=True):
    """The local sshd. `host_key` is the public key's path; `unit` is empty without systemd."""

    host_key: str
    address: str
    port: int
    unit: str
    pid_file: str


class SSHSetup(Body, frozen=True):
    """The SSH configuration that `certmesh ssh enable` installed, stored in `SETUP_FILE`.

    Attributes:
        home: The node that maintains the files.
        run_id: Random for each write, so that the command can recognize the node's answer.
        server: None on a host with only a client.
        allow: The roles that may log in, by account.
    """

    home: str
    run_id: str
    server: SSHServer | None
    allow: dict[str, tuple[str, ...]]
    anchors: SSHAnchors


class SSHStatus(Body, frozen=True):
    """The result of the node's latest SSH certificate check, stored in `STATUS_FILE`.

    `run_id` identifies the `SSHSetup` that was checked.
    """

    run_id: str
    report: SSHHostReport


def read_file(path: Path) -> bytes:
    """Return a file's contents, or b"" if it is unreadable. Never blocks, even on a FIFO."""
    flags = os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC
    if path.parent == LIVE_DIR:
        flags |= os.O_NOFOLLOW  # root reads here too, and the node's user could plant a symlink
    try:
        with os.fdopen(os.open(path, flags), "rb") as file:
            return file.read(FILE_BYTES_MAX) or b""
    except OSError:
        return b""


def write_if_changed(path: Path, content: bytes) -> bool:
    """Make `path` a world-readable file with this content, and return whether it had to change."""
    if read_file(path) == content and path.exists() and path.stat().st_mode & 0o444 == 0o444:  # noqa: PLR2004 (readable by all)
        return False
    write_atomic(path, content, PUBLIC_FILE_MODE)
    return True


def write_krls(trust: SSHTrust) -> None:
    """Write the user and host key revocation lists (KRLs) if they are outdated or damaged."""
    write_if_changed(USER_KRL, encode_krl(trust.users))
    write_if_changed(HOST_KRL, encode_krl(trust.hosts))


def load_ssh_setup() -> SSHSetup | None:
    """Return what `certmesh ssh enable` recorded, or None if the file is missing or damaged."""
    try:
        return decode_json(read_file(SETUP_FILE), SSHSetup)
    except MalformedMessageError:
        return None


def require_ssh_setup_for_node(home: Path) -> SSHSetup:
    """Return the installed setup, or raise `NotFoundError` unless it belongs to this node."""
    setup = load_ssh_setup()
    if setup is None or setup.home != os.path.realpath(home):
        raise NotFoundError(f"{SETUP_FILE} is missing or belongs to another node", hint=ENABLE_HINT)
    return setup


def load_ssh_status() -> SSHStatus | None:
    try:
        return decode_json(read_file(STATUS_FILE), SSHStatus)
    except MalformedMessageError:
        return None


def save_ssh_status(status: SSHStatus) -> None:
    write_if_changed(STATUS_FILE, msgspec.json.encode(status))


def build_openssh_search_path() -> str:
    """Return the absolute entries of PATH, followed by the system directories."""
    entries = (*os.environ.get("PATH", "").split(os.pathsep), "/usr/sbin", "/usr/bin", "/sbin")
    return os.pathsep.join(entry for entry in entries if entry.startswith(os.sep))


def run_openssh_or_systemctl(command: Sequence[str]) -> str:
    """Run an OpenSSH program or systemctl, and return its output.

    Raises:
        UnavailableError: The program is missing or timed out.
        InternalError: It failed.
    """
    try:
        done = subprocess.run(  # noqa: S603 (an argument list, no shell)
            command,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            errors="replace",
            timeout=TOOL_TIMEOUT_S,
            check=False,
            env={"PATH": build_openssh_search_path(), "LC_ALL": "C"},
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        raise UnavailableError(f"cannot run {command[0]}: {error}") from None
    if done.returncode:
        reason = "; ".join(done.stderr.strip().splitlines()[-2:]) or f"status {done.returncode}"
        raise InternalError(f"{' '.join(command)} failed: {reason[:400]}")
    return done.stdout


def is_certificate_served(server: SSHServer, certificate: str) -> bool:
    """Return whether sshd presents this certificate. False if it does not answer."""
    key_type, _, blob = certificate.strip().partition(" ")
    family = next((name for name in ("ed25519", "ecdsa") if name in key_type), "rsa")
    options = ("-c", "-T", str(PROBE_TIMEOUT_S), "-t", family, "-p", str(server.port))
    try:
        return blob in run_openssh_or_systemctl(("ssh-keyscan", *options, server.address)).split()
    except InternalError:
        return False


def wait_until_served(server: SSHServer, certificate: str, wait: Callable[[int], object]) -> bool:
    """Poll sshd a few times after a reload, and return whether it presents `certificate`.

    `wait` sleeps for the given number of milliseconds.
    """
    for delay_ms in PROBE_DELAYS_MS:
        wait(delay_ms)
        if is_certificate_served(server, certificate):
            return True
    return False


def reload_sshd(server: SSHServer) -> None:
    """Have a running sshd reread its configuration. Open sessions are not affected.

    Raises:
        MeshError: The configuration is invalid, or this user may not reload sshd.
    """
    if os.geteuid() == 0:
        run_openssh_or_systemctl(
            ("sshd", "-t")
        )  # sshd exits if it rereads an invalid configuration
    if server.unit:
        run_openssh_or_systemctl(
            ("systemctl", "--no-ask-password", "try-reload-or-restart", server.unit)
        )
        return
    for delay_ms in (0, *PROBE_DELAYS_MS):  # sshd deletes the file while it reloads
        select.poll().poll(delay_ms)
        pid = read_file(Path(server.pid_file)).strip()
        if pid.isdigit() and read_file(Path(f"/proc/{int(pid)}/comm")).strip() == b"sshd":
            break
    else:
        raise UnavailableError(
            f"cannot reload sshd: {server.pid_file} does not name a running sshd",
            hint=f"start sshd, then: {ENABLE_HINT}",
        )
    try:
        os.kill(int(pid), signal.SIGHUP)
    except OSError as error:
        raise UnavailableError(
            f"cannot reload sshd: {error.strerror}", hint=f"as root: kill -HUP {int(pid)}"
        ) from None
