"""`certmesh ssh`: SSH certificates for hosts and users."""

import base64
import re
import sys
from pathlib import Path

import click
from msgspec.structs import replace

from broker.certfiles.ssh import (
    compute_ssh_key_hash_for_revocation,
    parse_public_key,
)
from broker.cli.commands.certificates import ssh_setup
from broker.cli.context import CLIContext
from broker.cli.options import DURATION, CommandGroup, pass_session
from broker.cli.ssh import inputs
from broker.cli.terminal.json_output import to_json_value
from broker.cli.terminal.polling import poll_until_result_or_timeout
from broker.cli.terminal.prompt import ask_yes_no
from broker.cli.user_files import (
    expand_user_path,
    switch_to_user_who_can_replace_file,
)
from broker.clock import wall_clock_s
from broker.errors import NotFoundError, StorageError
from broker.runtime import openssh
from broker.runtime.duration import Duration, format_due_in
from broker.runtime.exit_codes import Exit
from broker.runtime.files import write_atomic
from broker.runtime.formatting import format_date
from broker.wire import ssh as wire
from broker.wire import ssh_formats

LIFETIME_S_MAX = 366 * 86_400


@click.group(cls=CommandGroup, commands=[ssh_setup.enable, ssh_setup.disable])
def ssh() -> None:
    """Manage SSH certificates for hosts and users."""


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
        raise click.UsageError(f"{label!r} is not a valid label: use {inputs.NAME_RULE}")
    if not 1 <= lifetime.s <= LIFETIME_S_MAX:
        raise click.UsageError("--lifetime must be between 1s and 366d")
    key = parse_public_key(
        inputs.read_key_file(key_file), "the input" if key_file == "-" else key_file
    )
    body = wire.SignSSHUserKeyBody(label, key.line, inputs.parse_names(roles, "role"), lifetime.s)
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
        key_hash = compute_ssh_key_hash_for_revocation(inputs.read_key_file(key), key)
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
