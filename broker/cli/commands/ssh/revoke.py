"""`certmesh ssh revoke` and `ssh revoke-ca`."""

import base64
import re
from collections.abc import Callable

import click
from msgspec.structs import replace

from broker.cli.context import CLIContext
from broker.cli.options import CommandWithGlobalOptions, pass_session
from broker.cli.revocation import enforcement
from broker.cli.revocation import options as revoking
from broker.cli.ssh import inputs
from broker.cli.terminal.json_output import to_json_value
from broker.cli.terminal.polling import poll_until_result_or_timeout
from broker.cli.terminal.usage_error import UsageError
from broker.common.certfiles import ssh
from broker.common.display import revocation_report
from broker.common.display.formatting import format_date
from broker.common.duration import Duration
from broker.common.runtime.exit_codes import Exit
from broker.common.sentences import Command
from broker.wire.monitoring.problems import ProblemCode
from broker.wire.people import ssh as wire
from broker.wire.people.login import BlockPerson
from broker.wire.revocation.enforcement import Reach

REASON_OPTION = click.option("--reason", default="", help="Reason to record in the audit log.")


@click.command(cls=CommandWithGlobalOptions)
@click.argument("label", default="")
@click.option(
    "--key", default="", metavar="FILE", help="A key, certificate or SHA256: fingerprint."
)
@click.option("--host", is_flag=True, help="The key is a host key, which clients must refuse.")
@click.option("--force", is_flag=True, help="Revoke LABEL even if the CA has no record of it.")
@REASON_OPTION
@revoking.DRY_RUN_OPTION
@revoking.WAIT_OPTION
@pass_session
def revoke(
    ctx: CLIContext,
    *,
    label: str,
    key: str,
    host: bool,
    force: bool,
    reason: str,
    dry_run: bool,
    wait: Duration,
) -> int:
    """Permanently revoke all certificates and keys of a user, or one key.

    Exits with status 8 if an online SSH server does not enforce the revocation yet, and with 3 if
    the revocation list had no room for the keys. Run the command again to check.
    """
    if bool(label) == bool(key):
        raise click.UsageError("specify either LABEL or --key")
    if host and label:
        raise UsageError(
            t"--host needs --key; to revoke a host: {Command(f'certmesh host revoke {label}')}"
        )
    key_hash = _read_key_hash(key) if key else None
    api = ctx.create_api_client()

    def send(*, dry_run: bool) -> wire.SSHRevocationAnswer:
        return api.call(
            wire.RevokeSSHUser(label, key_hash, reason, dry_run, force=force, host_key=host)
        )

    plan = send(dry_run=True)
    has_match = (
        not plan.blocked
        or bool(plan.fingerprints)
        or api.call(BlockPerson(label, force=True, dry_run=True)).accounts != ()
    )
    if dry_run:
        if not has_match:
            warn_of_unmatched_block(ctx, plan.blocked)
        report_omissions(ctx, plan, label)
        return revoking.finish_dry_run(
            ctx,
            _describe_plan(plan, label),
            "ssh-revoke",
            to_json_value(plan),
            would_change=not plan.already,
        )
    if not plan.already:
        ctx.confirm(_format_question(plan, label, host=host), "nothing was revoked")
    # Repeating a label's revocation extends it to certificates that the CA may have lost since.
    send(dry_run=False)
    report = enforcement.Report(ctx, wait.ms, has_match=has_match)
    answer = replace(wait_for_hosts(lambda: send(dry_run=True), wait), already=plan.already)
    if not ctx.json:
        _print_revocation(ctx, answer, label, host=host)
    report_omissions(ctx, answer, label)
    if not has_match:
        warn_of_unmatched_block(ctx, plan.blocked)
        answer = replace(answer, enforced_by=0)
    if not host and (answer.covers_keys or answer.covers_label):
        report.add("ssh", get_reach(answer))
    verifiers = _list_other_verifiers(answer, host=host)
    payload = report.finish(verifiers, label)
    if ctx.json:
        payload |= {"changed": not plan.already}
        ctx.screen.print_json("ssh-revoke", to_json_value(answer) | payload)
    return report.get_exit_status() or get_exit_status(answer)


def _list_other_verifiers(
    answer: wire.SSHRevocationAnswer, *, host: bool
) -> list[enforcement.Verifier]:
    if host:
        return ["ssh_clients"]
    return ["proxies"] if answer.blocked else []


def _read_key_hash(key: str) -> str:
    if re.fullmatch(r"SHA256:[A-Za-z0-9+/]{43}", key):
        return base64.b64decode(key.removeprefix("SHA256:") + "=").hex()
    return ssh.hash_key_for_revocation(inputs.read_key_file(key), key)


def warn_of_unmatched_block(ctx: CLIContext, label: str) -> None:
    problem = revocation_report.describe_unmatched_block(label, ctx.format_command)
    ctx.screen.warn(problem.code, problem.marked_text, problem.subject)


def _describe_plan(plan: wire.SSHRevocationAnswer, label: str) -> str:
    parts = [f"the certificates of {label}"] if label else []
    if plan.blocked:
        parts.append(f"the sign-in of {plan.blocked}")
    return revoking.describe_plan(", ".join((*parts, *plan.fingerprints)), is_done=plan.already)


def _format_question(plan: wire.SSHRevocationAnswer, label: str, *, host: bool) -> str:
    keys = ", ".join(plan.fingerprints)
    if host:
        return f"Permanently revoke {keys}? Hosts will refuse every host that uses this key."
    if not label:
        return f"Permanently revoke {keys}, even where authorized_keys lists it?"
    if plan.blocked:
        also = f", and {keys} even in authorized_keys" if keys else ""
        return f"Block the sign-in of {plan.blocked}, and revoke their certificates{also}?"
    if not keys:
        return f"The CA has no record of {label}. Revoke any certificate with that label?"
    return f"Permanently revoke the certificates of {label}, and {keys} even in authorized_keys?"


def wait_for_hosts(
    check: Callable[[], wire.SSHRevocationAnswer], wait: Duration
) -> wire.SSHRevocationAnswer:
    poll_until_result_or_timeout(lambda: not check().lacking or None, wait.ms)
    return check()


def get_exit_status(answer: wire.SSHRevocationAnswer) -> int:
    if answer.lacking or answer.ignoring:
        return Exit.WAITING
    return Exit.OK if answer.covers_keys else Exit.ATTENTION


def report_omissions(ctx: CLIContext, answer: wire.SSHRevocationAnswer, label: str) -> None:
    if problem := revocation_report.describe_ssh_omission(answer, label):
        ctx.screen.report_all([problem])


def _print_revocation(
    ctx: CLIContext, answer: wire.SSHRevocationAnswer, label: str, *, host: bool
) -> None:
    screen = ctx.screen
    verb = "already revoked" if answer.already else "revoked"
    if answer.blocked:
        undo = ctx.format_command(f"login unblock {answer.blocked}")
        screen.line(t"blocked {answer.blocked} from signing in, until: {undo}")
    if answer.covers_label:
        screen.line(f"{verb} every certificate signed for {label} so far")
    for fingerprint in answer.fingerprints if answer.covers_keys else ():
        screen.line(f"{verb} {fingerprint}{f' of {label}' if label else ''}")
    if host:
        screen.print_note("hosts with SSH enabled refuse this key once they have the revocation")
        return
    # Without --yes, the question has already said this.
    if answer.covers_keys and answer.fingerprints and (ctx.yes or ctx.verbose):
        screen.print_note("enforcing hosts also refuse these keys in authorized_keys")
    screen.print_note("open sessions are not ended")
    if answer.restored_at is not None:
        screen.print_note(
            t"the CA was restored or rolled back on {format_date(answer.restored_at)}; a key that "
            t"it lost then still works in authorized_keys: "
            t"{ctx.format_command('ssh revoke --key FILE')}"
        )


def get_reach(answer: wire.SSHRevocationAnswer) -> Reach:
    return Reach(
        answer.enforced_by, answer.lacking, answer.away, answer.unverified, answer.ignoring
    )


@click.command("revoke-ca", cls=CommandWithGlobalOptions)
@click.option(
    "--current",
    is_flag=True,
    help="Also revoke the user CA in use. No certificate can log in until the CA is replaced.",
)
@REASON_OPTION
@revoking.DRY_RUN_OPTION
@revoking.WAIT_OPTION
@pass_session
def revoke_ca(ctx: CLIContext, *, current: bool, dry_run: bool, reason: str, wait: Duration) -> int:
    """Permanently end the access of every SSH CA that a rollover has replaced.

    Hosts refuse its certificates within seconds, without another `ssh enable`. X.509 certificates
    are not affected. Exits with status 8 if an online host does not enforce this yet.
    """
    api = ctx.create_api_client()

    def send(*, dry_run: bool) -> wire.SSHCARevocationAnswer:
        return api.call(wire.RevokeSSHCA(current, reason, dry_run))

    answer = send(dry_run=True)
    already = answer.revocation.already
    if answer.holders:
        ctx.screen.warn(
            ProblemCode.SSH_CA_IN_USE,
            f"the newest certificates of {', '.join(answer.holders)} will be refused",
        )
    if answer.stranded:
        ctx.screen.warn(
            ProblemCode.SSH_HOSTS_STRANDED,
            t"no certificate can log in to {', '.join(answer.stranded)} until a new CA is trusted "
            t"({Command('sudo certmesh ssh enable', on='each such host')}); make sure that you "
            t"have another way in",
        )
    if not dry_run:
        if not already:
            ctx.confirm("Permanently revoke the SSH CA keys?", "nothing was revoked")
        send(dry_run=False)
        enforced = wait_for_hosts(lambda: send(dry_run=True).revocation, wait)
        answer = replace(answer, revocation=replace(enforced, already=already))
    if not ctx.json:
        verb = "already revoked" if already else "would revoke" if dry_run else "revoked"
        for fingerprint in answer.revocation.fingerprints:
            ctx.screen.line(f"{verb} the SSH CA key {fingerprint}")
        if not dry_run:
            ctx.screen.print_note("open sessions are not ended")
            kinds = ("known-hosts", "host-krl -o FILE", "user-krl -o FILE")
            hosts, host_krl, user_krl = (ctx.format_command(f"ssh export {kind}") for kind in kinds)
            ctx.screen.print_note(
                t"laptops and other machines without a node still trust these keys; give clients "
                t"the output of `{hosts}` and `{host_krl}`, and servers that of `{user_krl}`"
            )
    report = enforcement.Report(ctx, wait.ms)
    if not dry_run:
        report.add("ssh", get_reach(answer.revocation))
    payload = report.finish([]) | {"changed": not already, "dry_run": dry_run}
    if ctx.json:
        ctx.screen.print_json("ssh-revoke-ca", to_json_value(answer) | payload)
    return Exit.OK if dry_run else get_exit_status(answer.revocation)
