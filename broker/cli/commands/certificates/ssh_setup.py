"""`certmesh ssh enable` and `disable`: change this host's OpenSSH configuration."""

import os
import pwd
import re
from pathlib import Path

import click

from broker.cli.context import CLIContext
from broker.cli.options import CommandWithGlobalOptions, pass_session
from broker.cli.ssh import config, inputs
from broker.cli.ssh.install import as_root, install, uninstall
from broker.cli.terminal.prompt import ask_yes_no
from broker.errors import ConflictError, NotFoundError
from broker.runtime import openssh
from broker.runtime.exit_codes import Exit
from broker.runtime.openssh import SSHSetup
from broker.wire import ssh as wire
from broker.wire import ssh_formats
from broker.wire.ssh_trust import SSHAnchors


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
        allow[account] = inputs.parse_names((*allow.get(account, ()), roles), "role")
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


@click.command(cls=CommandWithGlobalOptions)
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


@click.command(cls=CommandWithGlobalOptions)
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
