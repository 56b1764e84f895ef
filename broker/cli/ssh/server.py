"""Inspect the running sshd as root, and check that certmesh's settings can work there."""

import contextlib
import ipaddress
import select
import struct
from collections.abc import Iterator
from pathlib import Path

import msgspec

from broker.cli.ssh import config
from broker.common import path_checks
from broker.common.certfiles.ssh_proof import sign_proof
from broker.common.errors import ConflictError, InternalError, NotFoundError
from broker.common.host import openssh, sshd, sshd_usage
from broker.common.host.openssh import SSHServer, SSHSetup
from broker.common.host.openssh_config import Config
from broker.common.sentences import Command, Sentence, Wording
from broker.wire.people.ssh_trust import HOST_KEYS_MAX, SSHHostKeyProof

NO_HOST_KEY = "none"
TCP_LISTEN = "0A"
MIGRATION = "see docs/recipes/ssh-ca.md"
MOVE_USER_CA = (
    "keep the other CA's users by adding `cert-authority CA_KEY` to each account's "
    f"authorized_keys, then remove that setting ({MIGRATION}); or omit --allow"
)
CONFLICT_HINTS: dict[str, Wording] = {
    "TrustedUserCAKeys": MOVE_USER_CA,
    "AuthorizedPrincipalsFile": MOVE_USER_CA,
    # sshd would also run this command for our certificates, so it could grant other accounts.
    "AuthorizedPrincipalsCommand": MOVE_USER_CA,
    "RevokedKeys": Sentence(
        t"revoke each key in that list with `{Command('certmesh ssh revoke --key FILE')}`, then "
        t"remove that setting ({MIGRATION}); or omit --allow"
    ),
}


class RunningSSHServer(msgspec.Struct, frozen=True):
    """The running sshd before a change.

    Attributes:
        options: What it would load now.
        files: The files that `options` come from.
        listeners: The addresses that its sockets are bound to.
        endpoints: The local addresses at which it answers, IPv4 first.
    """

    daemon: sshd.Daemon
    options: config.Options
    files: Config
    listeners: tuple[sshd.Endpoint, ...]
    endpoints: tuple[sshd.Endpoint, ...]

    def describe(self, host_key: str = "") -> SSHServer:
        """Return what the node needs to know about it."""
        pid_file = self.options.get("pidfile", [""])[0]
        return SSHServer(host_key, *self.endpoints[0], self.daemon.unit, pid_file)


def find_daemon(previous: SSHSetup | None) -> sshd.Daemon | None:
    server = previous.server if previous is not None else None
    return sshd.find(server.pid_file) if server is not None else sshd.find()


def inspect(daemon: sshd.Daemon) -> RunningSSHServer:
    """Read sshd's configuration, and find out where it answers.

    Raises:
        ConflictError: The configuration is invalid, or sshd does not answer.
    """
    listeners = daemon.sockets or tuple(_iter_listening_sockets(daemon.pid))
    candidates = {listener.to_local() for listener in listeners}
    # systemd's IPv6 sockets accept IPv4 too.
    candidates |= {sshd.Endpoint("127.0.0.1", s.port) for s in daemon.sockets if s.address == "::"}
    endpoints = sorted(filter(sshd.answers, candidates), key=lambda e: (":" in e.address, e))
    if not endpoints:
        raise ConflictError(
            f"sshd does not answer on {', '.join(map(str, listeners)) or 'any address'}, so a "
            "change could not be verified",
            hint="restart sshd, and allow connections from this host to itself",
        )
    options = config.read_server_options(daemon)
    files = sshd_usage.read_config(daemon)
    return RunningSSHServer(daemon, options, files, listeners, tuple(endpoints))


def _iter_listening_sockets(pid: int) -> Iterator[sshd.Endpoint]:
    process = sshd.PROC / str(pid)
    descriptors = set[str]()
    for descriptor in process.glob("fd/*"):
        with contextlib.suppress(OSError):
            descriptors.add(str(descriptor.readlink()))
    for table in process.glob("net/tcp*"):
        for row in map(str.split, table.read_text().splitlines()[1:]):
            if row[3] == TCP_LISTEN and f"socket:[{row[9]}]" in descriptors:
                address, _, port = row[1].partition(":")
                # The kernel prints each 32-bit word in this machine's byte order.
                words = struct.iter_unpack(">I", bytes.fromhex(address))
                packed = b"".join(struct.pack("=I", word) for (word,) in words)
                yield sshd.Endpoint(str(ipaddress.ip_address(packed)), int(port, 16))


def require_same_listeners(found: RunningSSHServer) -> None:
    """Raise `ConflictError` if sshd would stop listening somewhere when it reloads."""
    configured = filter(None, map(sshd.parse_endpoint, found.options.get("listenaddress", ())))
    kept = {(address.partition("%")[0], port) for address, port in configured}
    for listener in () if found.daemon.sockets else found.listeners:
        wildcard = "::" if ":" in listener.address else "0.0.0.0"  # noqa: S104 (not a bind address)
        if listener not in kept and (wildcard, listener.port) not in kept:
            raise ConflictError(
                f"sshd listens on {listener}, but would stop doing so when it reloads "
                f"{found.daemon.config_file}",
                hint=f"correct Port and ListenAddress, or run: {found.daemon.reload_command}",
            )


def choose_host_key(found: RunningSSHServer, host_key: str) -> str:
    """Return the public key file to certify, or "" for `none`. The default is Ed25519.

    Raises:
        NotFoundError: sshd does not use that key.
    """
    if host_key == NO_HOST_KEY:
        return ""
    keys = [f"{key.removesuffix('.pub')}.pub" for key in found.options.get("hostkey", ())]
    keys = [key for key in keys if path_checks.exists(Path(key))]
    keys.sort(key=lambda key: not openssh.read_file(Path(key)).startswith(b"ssh-ed25519 "))
    wanted = host_key and f"{Path(host_key.removesuffix('.pub')).absolute()}.pub"
    if (chosen := wanted or next(iter(keys), "")) not in keys:
        raise NotFoundError(
            f"{chosen} is not one of sshd's host keys" if chosen else "sshd has no public host key",
            hint=f"use --host-key {keys[0]}" if keys else "create host keys: ssh-keygen -A",
        )
    return chosen


def sign_proofs(found: RunningSSHServer, subject: str) -> tuple[SSHHostKeyProof, ...]:
    """Prove that this host has its keys, so that they are revoked if the member is."""
    files = found.options.get("hostkey", ())
    proofs = (sign_proof(openssh.read_file(Path(file)), subject) for file in files)
    return tuple(filter(None, proofs))[:HOST_KEYS_MAX]


def require_usable_host_key(found: RunningSSHServer, file: str, key: str) -> None:
    """Raise `ConflictError` unless sshd could serve a certificate for `key`, read from `file`."""
    private = file.removesuffix(".pub")
    with contextlib.suppress(InternalError):  # an agent may have the private key
        derived = openssh.run_openssh_or_systemctl(("ssh-keygen", "-y", "-P", "", "-f", private))
        if derived.split()[:2] != key.split():
            raise ConflictError(
                f"{file} does not match its private key",
                hint=f"as root: ssh-keygen -y -f {private} >{file}",
            )
    algorithm = f"{key.partition(' ')[0].replace('ssh-rsa', 'rsa-sha2-512')}-cert-v01@openssh.com"
    if algorithm not in _list_algorithms(found, "HostKeyAlgorithms"):
        raise ConflictError(
            f"sshd would not serve a host certificate, because HostKeyAlgorithms lacks {algorithm}",
            hint=f"add it{_format_location(found, 'HostKeyAlgorithms')}, or use --host-key none",
        )


def require_no_other_host_certificate(found: RunningSSHServer) -> None:
    """Refuse to add a second CA's certificate. A client tries only the one that it prefers."""
    for other in set(found.options.get("hostcertificate", ())) - {str(openssh.HOST_CERTIFICATE)}:
        raise ConflictError(
            f"sshd already serves the host certificate {other}, and clients that trust only its "
            "CA would reject this host",
            hint=t"use --host-key none until those clients have the lines from "
            t"`{Command('certmesh ssh export known-hosts')}`, then remove that "
            t"HostCertificate and use --host-key FILE ({MIGRATION})",
        )


def require_no_other_user_ca(found: RunningSSHServer) -> None:
    """Refuse user certificates if sshd has its own settings for them, which ours would hide."""
    for keyword, hint in CONFLICT_HINTS.items():
        for entry in found.files.find(keyword):
            if entry.file != openssh.SERVER_DROP_IN and entry.arguments != ["none"]:
                raise ConflictError(
                    f"{entry.location} already sets {keyword}, which conflicts with --allow",
                    hint=hint,
                )


def require_user_certificate_algorithms(found: RunningSSHServer) -> None:
    """Raise `ConflictError` if sshd would reject every certificate of our Ed25519 CA."""
    if "ssh-ed25519" not in _list_algorithms(found, "CASignatureAlgorithms"):
        raise ConflictError(
            "sshd would reject every user certificate, because CASignatureAlgorithms lacks "
            "ssh-ed25519, as in FIPS mode",
            hint=f"add it{_format_location(found, 'CASignatureAlgorithms')}, or omit --allow",
        )
    accepted = _list_algorithms(found, "PubkeyAcceptedAlgorithms")
    if accepted and not any("-cert-" in name for name in accepted):
        raise ConflictError(
            "sshd would reject every user certificate, because PubkeyAcceptedAlgorithms lists "
            "only plain keys",
            hint="add ssh-ed25519-cert-v01@openssh.com"
            f"{_format_location(found, 'PubkeyAcceptedAlgorithms')}, or omit --allow",
        )


def iter_login_obstacles(found: RunningSSHServer, setup: SSHSetup) -> Iterator[str]:
    """Yield the settings that keep the allowed users out, unless a Match block lifts them."""
    if "root" in setup.allow and found.options.get("permitrootlogin") in (
        ["no"],
        ["forced-commands-only"],
    ):
        where = _format_location(found, "PermitRootLogin")
        yield f"PermitRootLogin{where} keeps users with a certificate from logging in as root"
    if setup.allow and found.options.get("pubkeyauthentication") == ["no"]:
        where = _format_location(found, "PubkeyAuthentication")
        yield f"PubkeyAuthentication{where} keeps users with a certificate from logging in"


def _list_algorithms(found: RunningSSHServer, keyword: str) -> list[str]:
    return [name for value in found.options.get(keyword.lower(), ()) for name in value.split(",")]


def _format_location(found: RunningSSHServer, keyword: str) -> str:
    entry = found.files.find_default(keyword)
    return f" in {entry.location}" if entry else ""


def require_drop_in(daemon: sshd.Daemon, setup: SSHSetup, drop_in: str) -> None:
    """Raise `ConflictError` unless a drop-in with this text would apply to every connection."""
    planned = sshd_usage.read_config(daemon, {openssh.SERVER_DROP_IN: drop_in})
    ours = [entry for entry in planned.directives if entry.file == openssh.SERVER_DROP_IN]
    hint = f"make this the first line of {daemon.config_file}: Include {openssh.SERVER_DROP_IN}"
    if conditional := next((entry for entry in ours if entry.is_conditional), None):
        raise ConflictError(
            f"{openssh.SERVER_DROP_IN} would apply only to `{max(conditional.blocks, key=len)}`",
            hint=f"move its Include line to the top of {daemon.config_file}",
        )
    if not ours and config.list_server_directives(setup):
        raise ConflictError(
            f"{openssh.SERVER_DROP_IN} would have no effect, because it is not included", hint=hint
        )
    for keyword in openssh.USER_DIRECTIVES if setup.allow else ():
        in_blocks = (entry for entry in planned.find(keyword) if any(entry.blocks))
        for entry in filter(None, (planned.find_default(keyword), *in_blocks)):
            if entry.file != openssh.SERVER_DROP_IN:
                raise ConflictError(f"{entry.location} would override {keyword}", hint="remove it")


def require_directives_in_effect(daemon: sshd.Daemon, setup: SSHSetup) -> None:
    """Have sshd itself confirm that it accepts the installed drop-in and uses its values."""
    options = config.read_server_options(daemon)
    for keyword, value in config.list_server_directives(setup).items():
        if value not in options.get(keyword.lower(), ()):
            raise ConflictError(
                f"sshd does not use the {keyword} in {openssh.SERVER_DROP_IN}",
                hint=f"make this the first line of {daemon.config_file}: "
                f"Include {openssh.SERVER_DROP_IN}",
            )


def reload_and_verify(found: RunningSSHServer, certificate: str = "") -> None:
    """Reload sshd, and check that it answers wherever it did, with `certificate` if there is one.

    Raises:
        MeshError: It cannot be reloaded, or the check fails.
    """
    # A reload changes the PID of an sshd that forks into the background.
    sshd.reload(sshd.find(found.describe().pid_file) or found.daemon)
    probe = (lambda at: sshd.serves(at, certificate)) if certificate else sshd.answers
    for endpoint in sshd.wait_for(found.endpoints, probe, select.poll().poll):
        what = "serve the host certificate" if sshd.answers(endpoint) else "answer"
        raise ConflictError(
            f"after a reload, sshd on {endpoint} does not {what}",
            hint="see sshd's log for the reason",
        )
