"""Inspect the local OpenSSH configuration, and render the files that certmesh adds to it."""

import re
import shutil
from collections.abc import Mapping
from pathlib import Path

from broker.cli.service.unit import SYSTEMD_RUNTIME_DIR
from broker.errors import ConflictError, InternalError, NotFoundError
from broker.runtime import openssh
from broker.runtime.openssh import SSHServer, SSHSetup
from broker.wire.ssh_formats import (
    format_known_hosts,
    format_trusted_user_ca_keys,
    list_known_hosts_patterns,
)

HEADER = "# Written by `certmesh ssh enable`. Do not edit; remove it with `certmesh ssh disable`.\n"
USER_DIRECTIVES = {
    "TrustedUserCAKeys": str(openssh.USER_CAS),
    "AuthorizedPrincipalsFile": f"{openssh.PRINCIPALS_DIR}/%u",
    "RevokedKeys": str(openssh.USER_KRL),
}
CONFLICTING_DIRECTIVES = (*USER_DIRECTIVES, "AuthorizedPrincipalsCommand")
"""sshd would also run that command for our certificates, so it could grant other accounts."""
CLIENT_CONFIG = openssh.SSH_DIR / "ssh_config"
SAMPLE_HOST = "certmesh-host"
"""A name for which `ssh -G` prints the configuration. Nothing connects to it."""
_LOOPBACK = {"0.0.0.0": "127.0.0.1", "::": "::1"}  # noqa: S104 (not a bind address)

Options = Mapping[str, list[str]]
"""The output of `sshd -T` or `ssh -G`: the values of each lowercase keyword."""


def is_installed(program: str) -> bool:
    return shutil.which(program, path=openssh.build_openssh_search_path()) is not None


def read_effective_sshd_config() -> Options:
    """Return sshd's effective configuration, or raise `ConflictError` if it is invalid."""
    try:
        return _parse_options(openssh.run_openssh_or_systemctl(("sshd", "-T")))
    except InternalError as error:
        raise ConflictError(
            error.detail, hint="make sure that sshd is running and `sshd -t` reports nothing"
        ) from None


def read_effective_ssh_client_config() -> Options:
    """Return the system-wide client configuration for a short host name."""
    config = CLIENT_CONFIG if CLIENT_CONFIG.exists() else Path("/dev/null")
    return _parse_options(
        openssh.run_openssh_or_systemctl(("ssh", "-G", "-F", str(config), SAMPLE_HOST))
    )


def _parse_options(output: str) -> Options:
    options: dict[str, list[str]] = {}
    for line in output.splitlines():
        keyword, _, value = line.partition(" ")
        options.setdefault(keyword.lower(), []).append(value)
    return options


def inspect_local_sshd(options: Options, host_key: str) -> SSHServer:
    """Describe the local sshd. `host_key` selects one of its keys; the default is Ed25519.

    Raises:
        NotFoundError: sshd does not use that key.
    """
    keys = [f"{key.removesuffix('.pub')}.pub" for key in options.get("hostkey", ())]
    keys = [key for key in keys if Path(key).exists()]
    keys.sort(key=lambda key: not openssh.read_file(Path(key)).startswith(b"ssh-ed25519 "))
    chosen = f"{host_key.removesuffix('.pub')}.pub" if host_key else next(iter(keys), "")
    if chosen not in keys:
        raise NotFoundError(
            f"{chosen} is not one of sshd's host keys" if chosen else "sshd has no public host key",
            hint=f"use --host-key {keys[0]}" if keys else "create host keys: ssh-keygen -A",
        )
    endpoints = [text.split()[0].rpartition(":") for text in options["listenaddress"]]
    address, _, port = min(endpoints, key=lambda endpoint: endpoint[0].startswith("["))
    address = address.strip("[]")
    pid_file = options.get("pidfile", [""])[0]
    return SSHServer(
        chosen, _LOOPBACK.get(address, address), int(port), _find_sshd_systemd_unit(), pid_file
    )


def _find_sshd_systemd_unit() -> str:
    """Return the canonical name of sshd's systemd unit, or "" if there is none."""
    for name in ("ssh.service", "sshd.service") if SYSTEMD_RUNTIME_DIR.is_dir() else ():
        output = openssh.run_openssh_or_systemctl(
            ("systemctl", "show", "--property=Id,LoadState", name)
        )
        properties = dict(line.partition("=")[::2] for line in output.splitlines())
        if properties.get("LoadState") == "loaded":
            return properties["Id"]
    return ""


def check_no_conflicting_directives(options: Options) -> None:
    """Refuse to accept user certificates if sshd already has settings of its own for them.

    The first value wins in sshd_config, so ours would silently replace them. `sshd -T` shows
    neither Match blocks nor values that ours already hide, so the files are searched too.
    """
    files = (openssh.SSH_DIR / "sshd_config", *openssh.SERVER_DROP_IN.parent.glob("*.conf"))
    text = b"\n".join(openssh.read_file(file) for file in files if file != openssh.SERVER_DROP_IN)
    for directive in CONFLICTING_DIRECTIVES:
        values = set(options.get(directive.lower(), ())) - {"none", USER_DIRECTIVES.get(directive)}
        if values or re.search(rf"(?im)^[ \t]*{directive}[ \t=]+(?![ \t=]|none\b)".encode(), text):
            raise ConflictError(
                f"sshd already sets {directive}, which conflicts with --allow",
                hint=f"remove it from the configuration in {openssh.SSH_DIR}, or omit --allow",
            )


def check_server_reads_drop_in(setup: SSHSetup) -> None:
    """Raise `ConflictError` unless sshd accepts our directives and they are in effect."""
    options = read_effective_sshd_config()
    for directive, value in _list_sshd_config_directives(setup).items():
        if value not in options.get(directive.lower(), ()):
            raise _make_drop_in_not_included_error("sshd_config", openssh.SERVER_DROP_IN)


def check_client_reads_drop_in() -> None:
    """Raise `ConflictError` unless ssh reads our KRL and trust anchors."""
    options = read_effective_ssh_client_config()
    files = options.get("globalknownhostsfile", [""])[0].split()
    if options.get("revokedhostkeys") != [str(openssh.HOST_KRL)] or (
        str(openssh.KNOWN_HOSTS) not in files
    ):
        raise _make_drop_in_not_included_error("ssh_config", openssh.CLIENT_DROP_IN)


def _make_drop_in_not_included_error(name: str, drop_in: Path) -> ConflictError:
    return ConflictError(
        f"{drop_in} has no effect: it is not included, or an earlier setting overrides it",
        hint=f"make this the first line of {openssh.SSH_DIR / name}: Include {drop_in}",
    )


def list_known_hosts_files(options: Options) -> list[str]:
    """Return the client's own system-wide known_hosts files, which stay in effect.

    Raises:
        ConflictError: The client already has a revocation list, which ours would replace.
    """
    if set(options.get("revokedhostkeys", ())) - {"none", str(openssh.HOST_KRL)}:
        raise ConflictError(
            "ssh already sets RevokedHostKeys, which this would override",
            hint=f"remove it from {CLIENT_CONFIG}, or use @revoked lines in ssh_known_hosts",
        )
    files = options.get("globalknownhostsfile", [""])[0].split()
    return [file for file in files if file not in {"none", str(openssh.KNOWN_HOSTS)}]


def _list_sshd_config_directives(setup: SSHSetup) -> dict[str, str]:
    user_directives = USER_DIRECTIVES if setup.allow else {}
    return {"HostCertificate": str(openssh.HOST_CERTIFICATE), **user_directives}


def render_ssh_config_files(
    setup: SSHSetup, known_hosts_files: list[str]
) -> dict[Path, str | None]:
    """Return the content of each root-owned file in write order. None means delete the file.

    Each drop-in comes after the files that it refers to.
    """
    files: dict[Path, str | None] = dict.fromkeys(sorted(openssh.PRINCIPALS_DIR.glob("[!.]*")))
    for account, roles in setup.allow.items():
        files[openssh.PRINCIPALS_DIR / account] = "".join(f"{role}\n" for role in roles)
    files[openssh.USER_CAS] = format_trusted_user_ca_keys(setup.anchors) if setup.allow else None
    files[openssh.KNOWN_HOSTS] = format_known_hosts(setup.anchors)
    # A missing RevokedHostKeys file fails the connection, so other hosts must not depend on it.
    # Unlike `Host`, `Match host` sees the name after a user's Hostname substitution.
    block = (
        f"    GlobalKnownHostsFile {' '.join((str(openssh.KNOWN_HOSTS), *known_hosts_files))}\n"
        f"    RevokedHostKeys {openssh.HOST_KRL}\n"
    )
    blocks = (
        f"Match host {patterns}\n{block}" for patterns in list_known_hosts_patterns(setup.anchors)
    )
    files[openssh.CLIENT_DROP_IN] = HEADER + "".join(blocks)
    directives = (
        f"{name} {value}\n" for name, value in _list_sshd_config_directives(setup).items()
    )
    files[openssh.SERVER_DROP_IN] = HEADER + "".join(directives) if setup.server else None
    return files
