"""`certmesh ssh`: SSH certificates for hosts and users."""

import base64
import os
import pwd
import re
import sys
from pathlib import Path

import click
from msgspec.structs import replace

from broker.certfiles.ssh import (
    FILE_BYTES_MAX,
    compute_ssh_key_hash_for_revocation,
    parse_public_key,
)
from broker.cli.context import CLIContext
from broker.cli.options import DURATION, CommandGroup, pass_session
from broker.cli.ssh import config
from broker.cli.ssh.install import as_root, install, uninstall
from broker.cli.terminal.json_output import to_json_value
from broker.cli.terminal.polling import poll_until_result_or_timeout
from broker.cli.terminal.prompt import ask_yes_no
from broker.cli.user_files import (
    expand_user_path,
    open_file_as_invoking_user,
    switch_to_user_who_can_replace_file,
)
from broker.clock import wall_clock_s
from broker.errors import ConflictError, NotFoundError, StorageError
from broker.runtime import openssh
from broker.runtime.duration import Duration, format_due_in
from broker.runtime.exit_codes import Exit
from broker.runtime.files import write_atomic
from broker.runtime.formatting import format_date
from broker.runtime.openssh import SSHSetup
from broker.wire import ssh as wire
from broker.wire import ssh_formats
from broker.wire.ssh_trust import SSHAnchors

LIFETIME_S_MAX = 366 * 86_400
NAME_RULE = "up to 64 letters, digits and _ . @ -"


@click.group(cls=CommandGroup)
def ssh() -> None:
    """Manage SSH certificates for hosts and users."""


def _parse_comma_separated_names(values: tuple[str, ...], what: str) -> tuple[str, ...]:
    """Validate labels, roles or accounts, each of which may be a comma-separated list."""
    names = tuple(dict.fromkeys(name.strip() for value in values for name in value.split(",")))
    for name in names:
        if not re.fullmatch(wire.NAME_PATTERN, name):
            raise click.UsageError(f"{name!r} is not a valid {what}: use {NAME_RULE}")
    if len(names) > wire.ROLES_MAX:
        raise click.UsageError(f"at most {wire.ROLES_MAX} {what}s are allowed")
    return names


def _parse_allowed_roles_by_account(values: tuple[str, ...]) -> dict[str, tuple[str, ...]]:
    allow: dict[str, tuple[str, ...]] = {}
    for value in () if values == ("none",) else values:
        account, equals, roles = value.partition("=")
        if not equals or not re.fullmatch(wire.NAME_PATTERN, account):
            raise click.UsageError(f"--allow takes ACCOUNT=ROLE,... or none, not {value!r}")
        try:
            pwd.getpwnam(account)
        except KeyError:
            raise click.UsageError(f"this host has no account {account}; create it first") from None
        allow[account] = _parse_comma_separated_names((*allow.get(account, ()), roles), "role")
    return allow


def _load_ssh_setup_owned_by_this_node(ctx: CLIContext) -> SSHSetup | None:
    """Return the OpenSSH setup that certmesh installed, if any; raise if another node owns it."""
    setup = openssh.load_ssh_setup()
    if setup is not None and setup.home != os.path.realpath(ctx.home):
        raise ConflictError(
            f"the node in {setup.home} maintains this machine's SSH configuration",
            hint=f"sudo certmesh --home {setup.home} ssh disable",
        )
    return setup


@ssh.command()
@click.option(
    "--allow",
    multiple=True,
    metavar="ACCOUNT=ROLE,...",
    help="Let users with these roles log in to ACCOUNT. Repeatable. Replaces all earlier "
    "--allow options; `none` removes them.",
)
@click.option("--host-key", default="", metavar="FILE", help="Key to certify (default: Ed25519).")
@click.option("--dry-run", is_flag=True, help="Check the configuration and list the changes.")
@pass_session
def enable(ctx: CLIContext, *, allow: tuple[str, ...], host_key: str, dry_run: bool) -> int:
    """Install a host certificate, and trust those of the other members.

    Without --allow, this does not change who can log in. Run it again to apply a CA rollover or
    new domains; earlier options are kept.
    """
    mapping, previous = (
        _parse_allowed_roles_by_account(allow),
        _load_ssh_setup_owned_by_this_node(ctx),
    )
    if previous is not None:
        mapping = mapping if allow else previous.allow
        kept = previous.server.host_key if previous.server is not None else ""
        host_key = host_key or (kept if kept and Path(kept).exists() else "")
    view = ctx.create_api_client().get("/v1/ssh/trust", wire.SSHTrustView)
    with as_root(ctx):
        if not config.is_installed("ssh"):
            raise NotFoundError("OpenSSH is not installed", hint="install openssh-server")
        known_hosts_files, server = (
            config.list_known_hosts_files(config.read_effective_ssh_client_config()),
            None,
        )
        if config.is_installed("sshd"):
            options = config.read_effective_sshd_config()
            server = config.inspect_local_sshd(options, host_key and str(Path(host_key).absolute()))
            if mapping:
                config.check_no_conflicting_directives(options)
        elif mapping or host_key:
            raise NotFoundError("sshd is not installed", hint="install openssh-server")
    anchors = previous.anchors if previous is not None else SSHAnchors()
    setup = SSHSetup(os.path.realpath(ctx.home), "", server, mapping, anchors)
    if not dry_run:
        setup = install(ctx, setup, known_hosts_files)
    _print_ssh_enable_result(
        ctx, setup, view.trust.anchors if dry_run else setup.anchors, dry_run=dry_run
    )
    return Exit.OK


def _print_ssh_enable_result(
    ctx: CLIContext, setup: SSHSetup, anchors: SSHAnchors, *, dry_run: bool
) -> None:
    files = [
        str(path)
        for path, text in config.render_ssh_config_files(setup, []).items()
        if text is not None
    ]
    keys = {
        "host_ca": [_format_ca_fingerprint(ca.host_ca) for ca in anchors.authorities],
        "user_ca": [_format_ca_fingerprint(ca.user_ca) for ca in anchors.authorities],
    }
    host_key = setup.server.host_key if setup.server is not None else ""
    if ctx.json:
        fields = {"host_key": host_key, "allow": setup.allow, "files": files, "dry_run": dry_run}
        ctx.screen.print_json("ssh-enable", fields | keys)
        return
    if dry_run:
        for file in files:
            ctx.screen.line(f"would write {file}")
    else:
        served = "sshd serves a host certificate, which this node renews; " if host_key else ""
        ctx.screen.line(f"{served}ssh trusts the mesh's hosts")
    logins = [("login", f"{name}: {', '.join(roles)}") for name, roles in setup.allow.items()]
    ctx.screen.print_label_value_pairs(
        [
            ("host key", host_key or "none (sshd is not installed)"),
            *(("host CA", key) for key in keys["host_ca"]),
            *(("user CA", key) for key in keys["user_ca"] if logins),
            *(logins or [("login", "no user certificates (see --allow)")]),
        ]
    )


def _format_ca_fingerprint(key: str) -> str:
    return ssh_formats.format_fingerprint(
        ssh_formats.hash_public_key(ssh_formats.format_ssh_ca_public_key(key))
    )


@ssh.command()
@pass_session
def disable(ctx: CLIContext) -> int:
    """Remove the SSH configuration from this host.

    User certificates stop working here, and revoked keys in authorized_keys work again.
    """
    setup = _load_ssh_setup_owned_by_this_node(ctx)
    question = "Users who have only a certificate will no longer be able to log in here. Continue?"
    if setup is not None and setup.allow and not ask_yes_no(ctx, question):
        ctx.screen.print_note("nothing was changed")
        return Exit.FAILED
    changed = uninstall(ctx)
    if ctx.json:
        ctx.screen.print_json("ssh-disable", {"changed": changed})
    elif changed:
        ctx.screen.line("removed the SSH configuration")
        ctx.screen.print_note(f"{openssh.USER_KRL} stays; it is safe to delete after a reboot")
    else:
        ctx.screen.print_note("SSH is not enabled on this host; nothing was changed")
    return Exit.OK


def _read_key_file(source: str) -> str:
    try:
        if source == "-":
            return sys.stdin.buffer.read(FILE_BYTES_MAX + 1).decode(errors="replace")
        with open_file_as_invoking_user(expand_user_path(source)) as file:
            return file.read(FILE_BYTES_MAX + 1).decode(errors="replace")
    except OSError as error:
        raise click.UsageError(f"cannot read {source}: {error.strerror}") from None


@ssh.command()
@click.argument("label")
@click.argument("key_file", metavar="KEY.pub")
@click.option("--role", "roles", multiple=True, required=True, metavar="ROLE", help="Repeatable.")
@click.option("--lifetime", type=DURATION, default="90d", help="Validity (default: 90d).")
@pass_session
def sign(
    ctx: CLIContext, *, label: str, key_file: str, roles: tuple[str, ...], lifetime: Duration
) -> int:
    """Certify a user's public key, and write KEY-cert.pub.

    LABEL names the person in logs and in `ssh revoke`. Sign a key again to renew its certificate or
    change its roles. If KEY.pub is -, the certificate goes to stdout.
    """
    if not re.fullmatch(wire.NAME_PATTERN, label):
        raise click.UsageError(f"{label!r} is not a valid label: use {NAME_RULE}")
    if not 1 <= lifetime.s <= LIFETIME_S_MAX:
        raise click.UsageError("--lifetime must be between 1s and 366d")
    key = parse_public_key(_read_key_file(key_file), "the input" if key_file == "-" else key_file)
    body = wire.SignSSHUserKeyBody(
        label, key.line, _parse_comma_separated_names(roles, "role"), lifetime.s
    )
    answer = ctx.create_api_client().post("/v1/ssh/sign", wire.SSHUserCertificate, body)
    line, file = f"{answer.certificate} {label}", ""
    if key_file != "-":
        file = str(expand_user_path(f"{key_file.removesuffix('.pub')}-cert.pub"))
        try:
            with switch_to_user_who_can_replace_file(Path(file)):
                write_atomic(Path(file), f"{line}\n".encode(), openssh.PUBLIC_FILE_MODE)
        except OSError as error:
            raise StorageError(
                f"cannot write {file}: {error.strerror}",
                hint="copy the key to a writable directory and sign it again",
            ) from None
    if ctx.json:
        ctx.screen.print_json("ssh-sign", to_json_value(answer) | {"file": file})
        return Exit.OK
    validity = (
        f"roles {', '.join(answer.entry.principals)}, until {format_date(answer.entry.not_after)}"
    )
    ctx.screen.line(f"wrote {file} for {label}: {validity}" if file else line)
    if answer.revoked:
        ctx.screen.print_note("revoked this key's earlier certificates, which had other roles")
    if file:
        ctx.screen.print_note(f"keep {Path(file).name} next to the private key, where ssh finds it")
    return Exit.OK


@ssh.command("list")
@pass_session
def list_(ctx: CLIContext) -> int:
    """List the certificates of hosts and users."""
    api, entries, after = ctx.create_api_client(), list[wire.SSHCertificateEntry](), 0
    while True:
        page = api.get(f"/v1/ssh/certificates?after={after}", wire.SSHCertificatesView)
        entries += page.certificates
        if not (after := page.next_after):
            break
    entries.sort(key=lambda entry: (entry.usage, entry.label))
    if ctx.json:
        ctx.screen.print_json("ssh-list", to_json_value(wire.SSHCertificatesView(tuple(entries))))
    elif not entries:
        ctx.screen.print_note("no SSH certificates; start with: sudo certmesh ssh enable")
    else:
        headings = ("TYPE", "NAME", "STATE", "EXPIRES IN", "NAMES OR ROLES", "KEY")
        ctx.screen.print_table(
            headings, map(_format_row, _omit_revoked_certs_of_recertified_keys(entries))
        )
        for entry in entries:
            if entry.report is not None and entry.report.detail:
                ctx.screen.warn(f"{entry.label}: {entry.report.detail}")
    return Exit.OK


def _omit_revoked_certs_of_recertified_keys(
    entries: list[wire.SSHCertificateEntry],
) -> list[wire.SSHCertificateEntry]:
    """Omit a revoked certificate whose key was certified again, as after a restore or a rejoin."""
    in_use = {(e.usage, e.label, e.fingerprint) for e in entries if e.state != "revoked"}
    return [
        entry
        for entry in entries
        if entry.state != "revoked" or (entry.usage, entry.label, entry.fingerprint) not in in_use
    ]


def _format_row(entry: wire.SSHCertificateEntry) -> tuple[str, ...]:
    state: str = entry.state
    if entry.usage == "host" and state != "revoked":
        state = entry.report.state if entry.report is not None else "disabled"
    expiry = "-" if entry.state == "revoked" else format_due_in(entry.not_after, wall_clock_s())
    return (entry.usage, entry.label, state, expiry, ", ".join(entry.principals), entry.fingerprint)


@ssh.command()
@click.argument("label", default="")
@click.option(
    "--key", default="", metavar="FILE", help="A key, certificate or SHA256: fingerprint."
)
@click.option("--reason", default="", help="Reason to record in the audit log.")
@click.option("--wait", type=DURATION, default="15s", help="Wait for the hosts (default: 15s).")
@pass_session
def revoke(ctx: CLIContext, *, label: str, key: str, reason: str, wait: Duration) -> int:
    """Permanently revoke all keys of a user, or one key.

    Exits with status 8 if an online host does not enforce the revocation yet. Run the command again
    to check.
    """
    if bool(label) == bool(key):
        raise click.UsageError("specify either LABEL or --key")
    key_hash = None
    if re.fullmatch(r"SHA256:[A-Za-z0-9+/]{43}", key):
        key_hash = base64.b64decode(key.removeprefix("SHA256:") + "=").hex()
    elif key:
        key_hash = compute_ssh_key_hash_for_revocation(_read_key_file(key), key)
    api = ctx.create_api_client()

    def send(*, dry_run: bool) -> wire.SSHRevocationAnswer:
        body = wire.RevokeSSHUserBody(label, key_hash, reason, dry_run)
        return api.post("/v1/ssh/revoke", wire.SSHRevocationAnswer, body)

    if not (answer := send(dry_run=True)).already:
        keys = ", ".join(answer.fingerprints) + (f" of {label}" if label else "")
        if not ask_yes_no(ctx, f"Permanently revoke {keys}, even where authorized_keys lists it?"):
            ctx.screen.print_note("nothing was revoked")
            return Exit.FAILED
        send(dry_run=False)
    poll_until_result_or_timeout(lambda: not send(dry_run=True).lacking or None, wait.ms)
    answer = replace(send(dry_run=True), already=answer.already)
    if ctx.json:
        ctx.screen.print_json("ssh-revoke", to_json_value(answer))
    else:
        _print_revocation(ctx, answer, label)
    return Exit.WAITING if answer.lacking else Exit.OK


def _print_revocation(ctx: CLIContext, answer: wire.SSHRevocationAnswer, label: str) -> None:
    owner = f" of {label}" if label else ""
    for fingerprint in answer.fingerprints:
        ctx.screen.line(f"{'already ' if answer.already else ''}revoked {fingerprint}{owner}")
    total = answer.enforced_by + len(answer.lacking) + len(answer.away)
    ctx.screen.line(f"enforced by {answer.enforced_by} of {total} hosts that accept certificates")
    unknown = "not known (offline, on a timer or not reporting)"
    for hosts, state in ((answer.lacking, "not yet"), (answer.away, unknown)):
        if hosts:
            ctx.screen.line(f"{state}: {', '.join(hosts)}")
    ctx.screen.print_note(
        "those hosts also refuse these keys in authorized_keys; open sessions are not ended"
    )


@ssh.command()
@click.argument("what", type=click.Choice(("known-hosts", "user-ca", "host-krl", "user-krl")))
@pass_session
def export(ctx: CLIContext, *, what: str) -> int:
    """Print the CA keys or a revocation list, for a machine without a node."""
    trust = ctx.create_api_client().get("/v1/ssh/trust", wire.SSHTrustView).trust
    if not trust.anchors.authorities:
        raise NotFoundError(
            "this mesh does not use SSH certificates yet",
            hint=f"on a member: {openssh.ENABLE_HINT}",
        )
    content = {
        "known-hosts": ssh_formats.format_known_hosts(trust.anchors).encode(),
        "user-ca": ssh_formats.format_trusted_user_ca_keys(trust.anchors).encode(),
        "host-krl": ssh_formats.encode_krl(trust.hosts),
        "user-krl": ssh_formats.encode_krl(trust.users),
    }[what]
    if ctx.json:
        ctx.screen.print_json(
            "ssh-export", {"what": what, "base64": base64.b64encode(content).decode()}
        )
    elif what.endswith("krl") and sys.stdout.isatty():
        raise click.UsageError("a revocation list is binary; redirect the output to a file")
    else:
        sys.stdout.buffer.write(content)
    return Exit.OK
