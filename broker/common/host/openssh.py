"""certmesh's files below /etc/ssh, and how to run OpenSSH's programs.

Everything that grants access belongs to root. The node's user owns only `LIVE_DIR`. A missing or
truncated `USER_KRL` makes sshd refuse every public key, so files are only ever replaced atomically
and that one is never deleted.
"""

import os
from collections.abc import Iterable, Sequence
from pathlib import Path

import msgspec

from broker.common import path_checks
from broker.common.errors import (
    DeadlineError,
    InternalError,
    MalformedMessageError,
    NotFoundError,
    UnavailableError,
)
from broker.common.host import tools
from broker.common.runtime.files import write_atomic
from broker.common.sentences import Command, Sentence
from broker.wire.base import Body
from broker.wire.json_files import decode_json
from broker.wire.people.ssh_formats import encode_krl
from broker.wire.people.ssh_trust import SSHAnchors, SSHHostKeyProof, SSHHostReport, SSHTrust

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
KEPT_KRL = SSH_DIR / "sshd_revoked_mesh_keys.krl"
STATUS_FILE = LIVE_DIR / "status.json"
LOCK_FILE = LIVE_DIR / ".lock"

PUBLIC_FILE_MODE = 0o644
FILE_BYTES_MAX = 1 << 20
TOOL_TIMEOUT_S = 15
ENABLE_HINT = Command("sudo certmesh ssh enable")
SETUP_HINT = Sentence(t"{ENABLE_HINT}, with any --allow options that this host had")
"""Without `SETUP_FILE`, as after a restore, the command cannot know who could log in."""
DISABLE_HINT = Command("sudo certmesh ssh disable")
USER_DIRECTIVES = {
    "TrustedUserCAKeys": str(USER_CAS),
    "AuthorizedPrincipalsFile": f"{PRINCIPALS_DIR}/%u",
    "RevokedKeys": str(USER_KRL),
}
"""The settings with which sshd accepts user certificates."""


class SSHServer(Body, frozen=True):
    """The local sshd, as root found it.

    Attributes:
        host_key: The path of the public key to certify, or "" for no host certificate.
        address: With `port`, where sshd answered.
        unit: Empty without systemd.
        arguments: The options on its command line that affect its configuration.
        change_times_ns: When each configuration file and directory had last changed at the time
            that root checked them and had sshd load them. The node may be unable to read them.
        proofs: Signatures that root made with each host key. The node cannot read those keys.
    """

    host_key: str
    address: str
    port: int
    unit: str
    pid_file: str
    arguments: tuple[str, ...] = ()
    change_times_ns: dict[str, int] = msgspec.field(default_factory=dict)
    proofs: tuple[SSHHostKeyProof, ...] = ()


class SSHSetup(Body, frozen=True):
    """The SSH configuration that `certmesh ssh enable` installed, stored in `SETUP_FILE`.

    Attributes:
        home: The node that maintains the files.
        run_id: Random for each write, so that the command can recognize the node's answer.
        server: None on a host with only a client.
        allow: The roles that may log in, by account.
        mesh_id: The mesh that `anchors` belong to. Empty if an older release wrote the file.
        is_complete: False while the command runs, and after it was killed. The other files may
            then have their earlier contents, which `anchors` describes.
    """

    home: str
    run_id: str
    server: SSHServer | None
    allow: dict[str, tuple[str, ...]]
    anchors: SSHAnchors
    mesh_id: str = ""
    is_complete: bool = True

    def belongs_to(self, mesh_id: str, pins: Iterable[str]) -> bool:
        """Return whether this was installed for the mesh with this ID and these CAs."""
        if self.mesh_id:
            return self.mesh_id == mesh_id
        trusted = {authority.pin for authority in self.anchors.authorities}
        return not trusted or not trusted.isdisjoint(pins)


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
    is_same = read_file(path) == content and path_checks.exists(path)
    if is_same and path.stat().st_mode & 0o444 == 0o444:  # noqa: PLR2004 (readable by all)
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


def load_ssh_setup_for_node(home: Path) -> SSHSetup | None:
    """Return the installed setup if the node in `home` maintains it."""
    setup = load_ssh_setup()
    return setup if setup is not None and setup.home == os.path.realpath(home) else None


def require_ssh_setup_for_node(home: Path) -> SSHSetup:
    """Return the installed setup, or raise `NotFoundError` unless it belongs to this node."""
    if (setup := load_ssh_setup_for_node(home)) is None:
        raise NotFoundError(f"{SETUP_FILE} is missing or belongs to another host", hint=SETUP_HINT)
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
    environment = {"PATH": build_openssh_search_path(), "LC_ALL": "C"}
    try:
        done = tools.run(command, TOOL_TIMEOUT_S, env=environment)
    except DeadlineError as error:
        raise UnavailableError(error.detail) from None
    if done.returncode:
        reason = "; ".join(done.stderr.strip().splitlines()[-2:]) or f"status {done.returncode}"
        raise InternalError(f"{' '.join(command)} failed: {reason[:400]}")
    return done.stdout
