"""Decide what `certmesh ssh enable` would change, and for whom, without changing anything."""

import os
from collections.abc import Iterator
from pathlib import Path

import msgspec

from broker.cli.ssh import client, config, pinned_keys, revoked_keys, search_acl, server
from broker.common import path_checks
from broker.common.certfiles.ssh import parse_public_key
from broker.common.errors import ConflictError, NotFoundError
from broker.common.host import openssh, sshd, sshd_usage
from broker.common.host.openssh import SSHSetup
from broker.common.sentences import Command, Sentence, Wording
from broker.wire.monitoring.problems import Problem, ProblemCode, build_warning
from broker.wire.people import ssh_formats
from broker.wire.people.ssh import SSHTrustView
from broker.wire.people.ssh_trust import SSHAuthority

NEW_KEYS_HINT = "create new host keys: sudo rm /etc/ssh/ssh_host_*_key*; sudo ssh-keygen -A"


class SSHSetupRequest(msgspec.Struct, frozen=True):
    """What the user asked for, with the earlier options filled in."""

    home: Path
    mesh_id: str
    allow: dict[str, tuple[str, ...]]
    host_key: str
    node_uid: int = 0


class SSHSetupPlan(msgspec.Struct, frozen=True):
    """A change that has passed every check that can be made in advance.

    Attributes:
        sshd: None on a host with only a client.
        consequences: Who would lose or gain access, beyond what the user asked for.
        unloaded: Other people's changes to sshd's files, which the reload would apply too.
        warnings: What will not work although the command succeeds.
        client_problem: Why ssh will not use host certificates, if it will not.
        search_uid: The user who will be allowed to search `sshd_config.d`, or 0 for none.
    """

    setup: SSHSetup
    sshd: server.RunningSSHServer | None
    known_hosts_files: list[str]
    consequences: list[Wording]
    unloaded: list[Path]
    warnings: list[Problem]
    client_problem: str
    search_uid: int = 0


def make(request: SSHSetupRequest, previous: SSHSetup | None, view: SSHTrustView) -> SSHSetupPlan:
    """As root, inspect OpenSSH and plan the change.

    Raises:
        MeshError: The change cannot work, or would end logins that work now.
    """
    if not config.is_installed("ssh"):
        raise NotFoundError(
            "the OpenSSH client (ssh) is not installed",
            hint="install openssh-client, which Fedora, RHEL and SUSE call openssh-clients",
        )
    _require_same_mesh(request, previous, view)
    found = _inspect_sshd(request, previous)
    described = None
    if found is not None:
        host_key = server.choose_host_key(found, request.host_key)
        proofs = server.sign_proofs(found, view.proof_subject)
        described = msgspec.structs.replace(found.describe(host_key), proofs=proofs)
    home = os.path.realpath(request.home)
    anchors = view.trust.anchors
    setup = SSHSetup(home, "", described, request.allow, anchors, request.mesh_id)
    known_hosts_files = client.list_known_hosts_files(config.read_client_options())
    files = config.render_ssh_config_files(setup, known_hosts_files)
    client_drop_in = files[openssh.CLIENT_DROP_IN] or ""
    client_options = config.predict_client_options(client_drop_in)
    client.require_drop_in(client_options)
    unloaded = list[Path]()
    warnings = list[Problem]()
    if found is not None:
        _check_server(found, setup, view)
        server.require_drop_in(found.daemon, setup, files[openssh.SERVER_DROP_IN] or "")
        unloaded = list_unloaded_files(found, previous)
        warnings += (
            build_warning(ProblemCode.SSH_LOGIN_BLOCKED, text)
            for text in server.iter_login_obstacles(found, setup)
        )
        warnings += (
            build_warning(
                ProblemCode.SSH_OTHER_SSHD,
                f"another sshd (PID {other.pid}) is neither reloaded nor checked",
            )
            for other in sshd.iter_processes()
            if other.pid != found.daemon.pid and other.arguments != found.daemon.arguments
        )
    consequences = [*_iter_host_consequences(setup, previous)]
    consequences += _iter_client_consequences(setup, client_drop_in)
    consequences += _iter_user_consequences(setup, previous, view)
    consequences += _iter_ca_changes(setup, previous)
    directory = openssh.SERVER_DROP_IN.parent
    search_uid = 0
    if found is not None and search_acl.is_needed(directory, request.node_uid):
        search_uid = request.node_uid
        consequences.append(
            f"an ACL will let the node's user search {directory}, so that it notices changes there"
        )
    problem = client.find_algorithm_problem(client_options)
    return SSHSetupPlan(
        setup, found, known_hosts_files, consequences, unloaded, warnings, problem, search_uid
    )


def _require_same_mesh(
    request: SSHSetupRequest, previous: SSHSetup | None, view: SSHTrustView
) -> None:
    """Refuse to switch meshes in one step, during which sshd would have the wrong list."""
    authorities = view.trust.anchors.authorities
    if previous is not None:
        is_same = previous.belongs_to(request.mesh_id, view.list_mesh_pins())
    else:  # the record of the setup was lost
        trusted = set(openssh.read_file(openssh.USER_CAS).decode(errors="replace").split())
        keys = {ssh_formats.format_ssh_ca_public_key(a.user_ca).split()[1] for a in authorities}
        is_same = not trusted or not trusted.isdisjoint(keys)
    if not is_same:
        raise ConflictError(
            "this host still trusts the SSH CA of another mesh",
            hint=t"first run: {openssh.DISABLE_HINT}",
        )


def _inspect_sshd(
    request: SSHSetupRequest, previous: SSHSetup | None
) -> server.RunningSSHServer | None:
    if (daemon := server.find_daemon(previous)) is not None:
        return server.inspect(daemon)
    needs_sshd = request.allow or request.host_key not in {"", server.NO_HOST_KEY}
    if not config.is_installed("sshd"):
        if needs_sshd:
            raise NotFoundError("sshd is not installed", hint="install openssh-server")
    elif needs_sshd or not request.host_key:
        raise ConflictError(
            "sshd is not running, so a change could not be verified",
            hint="start it, or configure only the client with --host-key none --allow none",
        )
    return None


def _check_server(found: server.RunningSSHServer, setup: SSHSetup, view: SSHTrustView) -> None:
    server.require_same_listeners(found)
    if setup.server is not None and (file := setup.server.host_key):
        key = parse_public_key(openssh.read_file(Path(file)).decode(errors="replace"), file)
        if key.key_hash in view.trust.hosts.keys:
            raise ConflictError(f"the SSH host key in {file} is revoked", hint=NEW_KEYS_HINT)
        server.require_usable_host_key(found, file, key.line)
        if str(openssh.HOST_CERTIFICATE) not in found.options.get("hostcertificate", ()):
            server.require_no_other_host_certificate(found)
    if setup.allow:
        server.require_no_other_user_ca(found)
        server.require_user_certificate_algorithms(found)


def list_unloaded_files(found: server.RunningSSHServer, previous: SSHSetup | None) -> list[Path]:
    """Return the configuration files, other than ours, that changed after sshd loaded them."""
    known = previous.server if previous is not None and previous.server else found.describe()
    changed = sshd_usage.list_unloaded_changes(known, found.daemon, found.files)
    return [
        path for path in changed if path != openssh.SERVER_DROP_IN and path_checks.is_file(path)
    ]


def _iter_host_consequences(setup: SSHSetup, previous: SSHSetup | None) -> Iterator[Wording]:
    before, after = (bool(s and s.server and s.server.host_key) for s in (previous, setup))
    if after and not before and setup.server is not None:
        port = "" if setup.server.port == ssh_formats.SSH_PORT else f" --port {setup.server.port}"
        yield Sentence(
            t"SSH clients written in Go, such as rclone, will reject this host until their "
            t"known_hosts has the lines from "
            t"`{Command(f'certmesh ssh export known-hosts{port}')}`; --host-key none avoids "
            t"that"
        )
        yield (
            f"a client that knows this host by another key than {setup.server.host_key} may "
            "report a changed key; first connect from it with `ssh -o UpdateHostKeys=yes`"
        )
    if before and not after:
        yield "clients that know this host only by its certificate will ask about its key"


def _iter_client_consequences(setup: SSHSetup, drop_in: str) -> Iterator[str]:
    """Name the pinned hosts for which ssh would negotiate another key than it does now."""
    if drop_in.encode() == openssh.read_file(openssh.CLIENT_DROP_IN):
        return
    # A mesh publishes its domains with its first SSH CA. Until then, any host may be among them.
    anchors = setup.anchors
    patterns = ssh_formats.list_known_hosts_patterns(anchors) if anchors.authorities else ["*"]
    for file in pinned_keys.list_files():
        if hosts := pinned_keys.describe_affected(file, patterns):
            yield (
                f"{file} has only an ECDSA or RSA key for some hosts ({hosts}), so ssh will report "
                "a changed key for any of them that has a certificate of another CA or for another "
                "name; first connect to each with `ssh -o UpdateHostKeys=yes HOST`"
            )


def _iter_user_consequences(
    setup: SSHSetup, previous: SSHSetup | None, view: SSHTrustView
) -> Iterator[str]:
    allowed = previous.allow if previous is not None else {}
    for account, roles in allowed.items():
        if lost := [role for role in roles if role not in setup.allow.get(account, ())]:
            yield f"users with the role {' or '.join(lost)} will no longer log in as {account}"
    if view.trust.users.keys and setup.allow and not allowed:
        yield "keys that the mesh has revoked will stop working here, even in authorized_keys"
    if view.trust.users.keys and allowed and not setup.allow:
        yield revoked_keys.READMITTED
    still_refused = view.trust.users.keys if setup.allow else ()
    if not allowed and set(revoked_keys.read_refused() or ()).difference(still_refused):
        yield f"sshd will stop using {openssh.KEPT_KRL}, so {revoked_keys.READMITTED}"


def _iter_ca_changes(setup: SSHSetup, previous: SSHSetup | None) -> Iterator[str]:
    """Yield the changes of CA keys. The node supplies them, and its user is not root."""
    if previous is None or not previous.anchors.authorities:
        return
    before = set(previous.anchors.authorities)
    after = set(setup.anchors.authorities)
    for added in after - before:
        yield f"this host will trust a new CA ({_format_keys(added)}); check it on the primary"
    for removed in before - after:
        yield f"certificates of the former CA ({_format_keys(removed)}) will stop working here"


def _format_keys(authority: SSHAuthority) -> str:
    host, user = map(format_ca_fingerprint, (authority.host_ca, authority.user_ca))
    return f"host CA {host}, user CA {user}"


def format_ca_fingerprint(key: str) -> str:
    line = ssh_formats.format_ssh_ca_public_key(key)
    return ssh_formats.format_fingerprint(ssh_formats.hash_public_key(line))
