"""Read the local OpenSSH configuration, and render the files that certmesh adds to it."""

import shutil
import tempfile
from collections.abc import Mapping
from itertools import groupby
from pathlib import Path

from broker.common import path_checks
from broker.common.errors import ConflictError, InternalError
from broker.common.host import openssh, openssh_config, sshd
from broker.common.host.openssh import SSHSetup
from broker.wire.people import ssh_formats

HEADER = "# Written by `certmesh ssh enable`. Do not edit; remove it with `certmesh ssh disable`.\n"
CLIENT_CONFIG = openssh.SSH_DIR / "ssh_config"
SAMPLE_HOST = "certmesh-host"
"""A name for which `ssh -G` prints the configuration. Nothing connects to it."""
CORRECTION_HINT = "correct sshd's configuration; Include lines belong above the first Match line"

Options = Mapping[str, list[str]]
"""The output of `sshd -T` or `ssh -G`: the values of each lowercase keyword."""


def is_installed(program: str) -> bool:
    return shutil.which(program, path=openssh.build_openssh_search_path()) is not None


def read_server_options(daemon: sshd.Daemon) -> Options:
    """Return the options that sshd would load now, or raise `ConflictError` if they are invalid."""
    try:
        command = (daemon.program, "-T", *daemon.arguments)
        return _parse_options(openssh.run_openssh_or_systemctl(command))
    except InternalError as error:
        raise ConflictError(error.detail, hint=CORRECTION_HINT) from None


def read_client_options(file: Path = CLIENT_CONFIG) -> Options:
    """Return the system-wide client options for a short host name."""
    command = (
        "ssh",
        "-G",
        "-F",
        str(file) if path_checks.exists(file) else "/dev/null",
        SAMPLE_HOST,
    )
    try:
        return _parse_options(openssh.run_openssh_or_systemctl(command))
    except InternalError as error:
        raise ConflictError(error.detail, hint=f"correct {CLIENT_CONFIG} first") from None


def predict_client_options(drop_in: str) -> Options:
    """Return the options that ssh would have with this drop-in, without installing it."""
    planned = openssh_config.read(CLIENT_CONFIG, {openssh.CLIENT_DROP_IN: drop_in})
    lines = []
    for (*outer, block), entries in groupby(planned.directives, lambda entry: entry.blocks):
        if all(map(openssh_config.matches_always, outer)):
            lines += [block or "Match all", *(f"{e.keyword} {e.value}" for e in entries)]
    with tempfile.NamedTemporaryFile("w", encoding="utf-8", prefix="certmesh-ssh_config-") as file:
        file.write("\n".join((*lines, "")))
        file.flush()
        return read_client_options(Path(file.name))


def _parse_options(output: str) -> Options:
    options: dict[str, list[str]] = {}
    for line in output.splitlines():
        keyword, _, value = line.partition(" ")
        options.setdefault(keyword.lower(), []).append(value)
    return options


def list_server_directives(setup: SSHSetup) -> dict[str, str]:
    """Return the settings in sshd's drop-in."""
    is_certified = setup.server is not None and setup.server.host_key
    host = {"HostCertificate": str(openssh.HOST_CERTIFICATE)} if is_certified else {}
    return host | (openssh.USER_DIRECTIVES if setup.allow else {})


def render_ssh_config_files(
    setup: SSHSetup, known_hosts_files: list[str]
) -> dict[Path, str | None]:
    """Return the content of each root-owned file in write order. None means delete the file.

    Each drop-in comes after the files that it refers to.
    """
    files: dict[Path, str | None] = dict.fromkeys(sorted(openssh.PRINCIPALS_DIR.glob("[!.]*")))
    for account, roles in setup.allow.items():
        files[openssh.PRINCIPALS_DIR / account] = "".join(f"{role}\n" for role in roles)
    files[openssh.USER_CAS] = (
        ssh_formats.format_trusted_user_ca_keys(setup.anchors) if setup.allow else None
    )
    files[openssh.KNOWN_HOSTS] = ssh_formats.format_known_hosts(setup.anchors)
    # A missing RevokedHostKeys file fails the connection, so other hosts must not depend on it.
    # Unlike `Host`, `Match host` sees the name after a user's Hostname substitution.
    block = (
        f"    GlobalKnownHostsFile {' '.join((str(openssh.KNOWN_HOSTS), *known_hosts_files))}\n"
        f"    RevokedHostKeys {openssh.HOST_KRL}\n"
    )
    blocks = (
        f"Match host {patterns}\n{block}"
        for patterns in ssh_formats.list_known_hosts_patterns(setup.anchors)
    )
    files[openssh.CLIENT_DROP_IN] = HEADER + "".join(blocks)
    directives = (f"{name} {value}\n" for name, value in list_server_directives(setup).items())
    files[openssh.SERVER_DROP_IN] = HEADER + "".join(directives) if setup.server else None
    return files
