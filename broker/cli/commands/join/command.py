"""`certmesh join`: enroll this host in a mesh. Its private key never leaves the host.

The `workers.enroll` subprocess does the network I/O, and this module handles the user interaction.
No secret is sent until the CA's fingerprint is known from the invite, from `--pin`, or from the
user's confirmation.
"""

import contextlib
import os
import sys
from collections.abc import Iterator, Mapping
from typing import Any, BinaryIO

import click
import msgspec

from broker.cli.commands import start_offer
from broker.cli.commands.join import rejoin
from broker.cli.commands.leave import command as leave
from broker.cli.context import CLIContext
from broker.cli.node import idempotency, subprocesses
from broker.cli.node.certificates import filter_names_permitted_by_chain, read_leaf_summary
from broker.cli.node.confirm_mesh_destruction import load_own_membership
from broker.cli.node.home import (
    NODE_NAME_KEY,
    NodeHome,
    check_not_enrolled,
    prepare_node_home_directory,
)
from broker.cli.node.options import (
    LOCALHOST,
    NodeOptions,
    add_node_options,
    build_default_node_settings,
    derive_node_name_from_hostname,
    pop_node_options,
    reject_container_id_as_node_name,
    warn_if_named_localhost,
)
from broker.cli.options import DURATION, CommandWithGlobalOptions, pass_session
from broker.cli.service.control import reject_accidental_user_node
from broker.cli.ssh import guard
from broker.cli.terminal import prompt, user_input
from broker.cli.terminal.polling import poll_until_result_or_timeout
from broker.cli.terminal.usage_error import UsageError
from broker.common import errors, path_checks
from broker.common.clock import boottime_ms
from broker.common.display import rejoin_hint
from broker.common.display.formatting import format_count, format_rfc3339, group_digits
from broker.common.duration import Duration
from broker.common.host.addresses import detect_addresses
from broker.common.runtime.exit_codes import Exit
from broker.common.sentences import Command, Sentence
from broker.common.settings.advertised_addresses import filter_ip_literals
from broker.common.text import EncodingError, iter_numbered_decoded_lines, remove_whitespace
from broker.wire.hosts.invite import (
    PASTED_LENGTH_MAX,
    decode_invite,
    encode_invite,
    is_for_host,
    is_pattern,
)
from broker.wire.mesh_api import InviteTicket
from broker.wire.monitoring.problems import ProblemCode
from broker.wire.node import Membership
from broker.wire.processes.helper_error import HelperProcessErrorOutput

ALREADY_MEMBER = "is already a member of"
ENROLL_MODULE = "workers.enroll"
PASTED_LINES_MAX = 500
PIN_DIGITS = 64
FINAL_MESSAGE_KINDS = frozenset({"joined", "waiting", "fault", "checked"})

EnrollMessage = Mapping[str, Any]


def reject_totp_code_on_command_line(
    _context: click.Context, _option: click.Parameter, value: str | None
) -> str | None:
    """Accept only `-` for --totp, because other local users can read command-line arguments."""
    if value not in {None, user_input.STDIN}:
        raise click.UsageError(
            "do not pass a TOTP code as an argument, where other users can see it; use --totp - "
            "(stdin) or --totp-file PATH"
        )
    return value


@click.command(cls=CommandWithGlobalOptions)
@click.argument("invite", nargs=-1, metavar="[INVITE]")
@click.option(
    "--url", help="Enrollment URL of the CA (https://HOST:7642), for joining without an invite."
)
@click.option(
    "--totp",
    metavar="-",
    callback=reject_totp_code_on_command_line,
    help="Read the TOTP code from stdin.",
)
@click.option(
    "--totp-file", metavar="PATH", help="Read the TOTP code from a file (default: prompt)."
)
@click.option("--pin", default="", metavar="HEX", help="SHA-256 fingerprint of the CA.")
@click.option(
    "--wait",
    type=DURATION,
    help="How long to wait for approval and, with an invite, for the CA, clock and host name.",
)
@click.option(
    "--dry-run", is_flag=True, help="Check the CA and the invite without sending any secret."
)
@click.option("--again", is_flag=True, help="Leave the current mesh before joining.")
@add_node_options
@pass_session
def join(ctx: CLIContext, /, **options: Any) -> int:
    """Enroll this host in a mesh with an invite or TOTP code.

    INVITE is the `cm1:...` line printed by `certmesh invite create`, or - to read it from stdin.
    If you omit it, the command prompts for it. To join with a TOTP code instead, use --url. If this
    host has already joined that mesh, the command succeeds without changes. With a reusable invite,
    the host joins under its own host name or --node-name. On a terminal, offers to start the node
    if it has a systemd unit.

    Exits with status 8 if approval is still pending; run the same command again to resume.
    """
    reject_accidental_user_node(ctx, "join INVITE")
    node = pop_node_options(options)
    options["invite"] = _read_piped_invite(ctx, options["invite"]) or _ask_for_invite(ctx, options)
    if (membership := _find_existing_membership(ctx, node, options)) is not None:
        _warn_if_membership_is_unverified(ctx)
        return _report_join_result(ctx, _build_already_joined_result(membership))
    is_member = options["again"] and path_checks.exists(ctx.paths.membership)
    if not is_member:
        check_not_enrolled(ctx.home)
    params, host = _build_join_params(ctx, options)
    if is_pattern(host):
        reject_container_id_as_node_name(node.requested_settings())
        options["wait"] = _wait_for_host_name(ctx, node, host, options["wait"])
        host = _choose_name_for_pattern(node, host)
        node = msgspec.structs.replace(node, node_name=host)
    settings = node.requested_settings()
    if not host and not path_checks.exists(ctx.settings_file):
        reject_container_id_as_node_name(settings)
    if host and node.node_name and node.node_name != host:
        raise errors.NameNotAllowedError(
            f"the invite is for {host}, not for {node.node_name}; nothing was sent",
            hint=f"omit --node-name, or request an invite for {node.node_name}",
        )
    if is_member:
        # Without --node-name, the configured name takes precedence over the invite's.
        name = node.node_name or ctx.settings.node.name or host
        check_result = _dry_run_join_against_new_ca(ctx, params, name)
        guard.require_same_mesh(ctx, lambda: check_result)
        if options["dry_run"]:
            return _report_join_result(ctx, check_result)
        _confirm_and_leave_current_mesh(ctx, name, check_result)
    # A host that left can rejoin under a new name, using an invite for it and --node-name.
    renames = bool(host and node.node_name)
    home = prepare_node_home_directory(
        ctx.home,
        settings,
        build_default_node_settings(os.environ.get("CERTMESH_NODE_NAME", "").lower() or host),
        renames=renames,
    )
    try:
        outcome = _enroll_this_host(ctx, home, params, options)
    except BaseException:
        home.undo_config_file_changes()
        raise
    if options["dry_run"]:
        home.undo_config_file_changes()
    return _report_join_result(ctx, outcome)


def _read_piped_invite(ctx: CLIContext, invite_args: tuple[str, ...]) -> tuple[str, ...]:
    """Read an invite from stdin early, to compare it with this node's existing membership."""
    if (
        invite_args != (user_input.STDIN,)
        or not path_checks.exists(ctx.settings_file)
        or sys.stdin.isatty()
    ):
        return invite_args
    ticket = _read_invite_from_stdin()
    return (encode_invite(ticket) if ticket else "",)


def _ask_for_invite(ctx: CLIContext, options: Mapping[str, Any]) -> tuple[str, ...]:
    """Prompt for the missing argument, unless this host cannot use an invite or joins by code."""
    uses_code = options["url"] or options["totp"] or options["totp_file"]
    if uses_code or not ctx.is_interactive:
        return ()
    is_member = path_checks.exists(ctx.settings_file) and path_checks.exists(ctx.paths.membership)
    if is_member and not options["again"]:
        return ()
    if (ticket := _read_invite_from_stdin()) is None:
        raise click.Abort
    return (encode_invite(ticket),)


def _get_own_name(node: NodeOptions) -> str:
    """Return the name under which this machine uses a reusable invite.

    The settings file does not count, because it may have been copied from a template.
    """
    return _get_given_name(node) or derive_node_name_from_hostname()


def _get_given_name(node: NodeOptions) -> str:
    variable = os.environ.get("CERTMESH_NODE_NAME", "").lower()
    return variable or node.requested_settings().get(NODE_NAME_KEY) or ""


def _wait_for_host_name(
    ctx: CLIContext, node: NodeOptions, pattern: str, wait: Duration | None
) -> Duration | None:
    """Wait until DHCP or cloud-init has named this machine, and return the rest of `wait`."""

    def is_named() -> bool:
        return _is_admitted(pattern, derive_node_name_from_hostname())

    if wait is None or _get_given_name(node) or is_named():
        return wait
    ctx.screen.print_note(
        f"this host is {_get_own_name(node)}; waiting for a host name that matches {pattern}"
    )
    deadline_ms = boottime_ms() + wait.ms
    poll_until_result_or_timeout(lambda: is_named() or None, wait.ms)
    return Duration(max(0, deadline_ms - boottime_ms()))


def _is_admitted(pattern: str, host: str) -> bool:
    return host != LOCALHOST and is_for_host(pattern, host)


def _choose_name_for_pattern(node: NodeOptions, pattern: str) -> str:
    """Return this machine's name, after checking that the reusable invite admits it."""
    host = _get_own_name(node)
    if not _is_admitted(pattern, host):
        raise errors.NameNotAllowedError(
            f"the invite is for hosts named {pattern}, but this host is {host}; nothing was sent",
            hint=f"change the host name, or add --node-name {pattern.replace('*', 'NAME')}",
        )
    return host


def _find_membership_for_reusable_invite(
    ctx: CLIContext, node: NodeOptions, ticket: InviteTicket, *, again: bool
) -> Membership | None:
    """Return the membership if it is this machine's own, and not that of a disk's original.

    Raises:
        MeshExistsError: The node belongs to the mesh under another name, and `again` is not set.
    """
    if not path_checks.exists(ctx.settings_file) or not path_checks.exists(ctx.paths.membership):
        return None
    current = load_own_membership(ctx)
    name = _get_own_name(node)
    if current.mesh_id != ticket.mesh:
        return None
    if name in {current.host, ctx.settings.node.name}:  # they differ after `host rename`
        if again and not idempotency.was_joined_with_invite(current, ticket):
            return None  # a node that is not running cannot tell whether it was revoked
        settings = node.requested_settings()
        settings.pop(NODE_NAME_KEY, None)
        return idempotency.find_membership_from_earlier_join(ctx, None, "", settings)
    if again:
        return None
    raise errors.MeshExistsError(
        f"this host is {name}, but the node in {ctx.home} joined as {current.host}, as on a disk "
        "that was cloned after joining; nothing was changed",
        hint=f"to discard that key and join as {name}, add --again --yes; if this machine is "
        f"{current.host}, add --node-name {current.host}",
    )


def _find_existing_membership(
    ctx: CLIContext, node: NodeOptions, options: Mapping[str, Any]
) -> Membership | None:
    """Return the current membership if this join is already complete or unnecessary.

    Raises:
        InviteUsedError: This host was removed, and the invite is the one that it first joined with.
    """
    invite_args = options["invite"]
    pin = options["pin"]
    if not (invite_args or pin) or invite_args == (user_input.STDIN,):
        return None
    ticket = (
        None
        if idempotency.is_blank_invite(invite_args) or not invite_args
        else decode_invite(" ".join(invite_args))
    )
    if ticket is not None:
        _require_pin_matches_invite(pin, ticket)
        if is_pattern(ticket.host):
            return _find_membership_for_reusable_invite(ctx, node, ticket, again=options["again"])
    leaves_first = options["again"] and ticket is not None
    membership = idempotency.find_membership_from_earlier_join(
        ctx,
        ticket,
        normalize_ca_fingerprint(pin),
        {} if leaves_first else node.requested_settings(),
    )
    if not leaves_first or ticket is None:
        return membership
    # Honor --again, unless the invite is the used one: the host would leave and fail to rejoin.
    current = load_own_membership(ctx) if path_checks.exists(ctx.paths.membership) else None
    if current is None or not idempotency.was_joined_with_invite(current, ticket):
        return None
    if membership is None:
        raise errors.InviteUsedError(
            f"this invite was already used when {current.host} joined; nothing was changed",
            hint=Command(f"certmesh invite create {current.host} --rejoin", on="the primary"),
        )
    return membership


def _warn_if_membership_is_unverified(ctx: CLIContext) -> None:
    if not idempotency.is_node_answering(ctx):
        start = ctx.format_command("sync" if path_checks.exists(ctx.paths.timer) else "up")
        ctx.screen.warn(
            ProblemCode.NODE_MEMBERSHIP_UNVERIFIED,
            t"this node is not running, so join did not check whether it was revoked; to find "
            t"out: {start}, then {ctx.format_command('status')}; to join again with a new invite, "
            t"add --again",
        )


def _build_already_joined_result(membership: Membership) -> EnrollMessage:
    """Return the join result for a host that is already a member."""
    return {
        "kind": "joined",
        "host": membership.host,
        "mesh": membership.mesh_name,
        "member_id": membership.member_id,
    }


def _dry_run_join_against_new_ca(
    ctx: CLIContext, params: Mapping[str, Any], host: str
) -> EnrollMessage:
    """Dry-run the join against the new mesh's CA before this host leaves its current mesh."""
    if "url" in params and not params["pin"]:
        return {"kind": "checked"}  # the user confirms the fingerprint later
    home = NodeHome(ctx.paths, ctx.settings, None)
    host = host or load_own_membership(ctx).host
    return _run_enroll_subprocess(ctx, home, {**params, "host": host, "dry_run": True}, "")


def _confirm_and_leave_current_mesh(ctx: CLIContext, host: str, checked: EnrollMessage) -> None:
    membership = load_own_membership(ctx)
    leave.require_no_ca_key(ctx, membership)
    question = (
        f"Leave {membership.mesh_name}, delete the private key of {membership.host} and join again?"
    )
    ctx.confirm(question)
    is_same_mesh = (
        checked.get("mesh_id") == membership.mesh_id or checked.get("pin") == membership.pin
    )
    rejoin.discard_identity(ctx, host or membership.host, is_same_mesh=is_same_mesh)


def _build_join_params(ctx: CLIContext, options: Mapping[str, Any]) -> tuple[dict[str, Any], str]:
    """Return the parameters for the enroll subprocess and the invite's host name, if any."""
    if idempotency.is_blank_invite(options["invite"]):
        raise UsageError(
            t"the invite is empty; check the output of `{Command('certmesh invite create')}` for "
            t"the reason"
        )
    if not (options["invite"] or options["url"]):
        prompt.require_interactive_terminal(
            ctx, "an invite is required", "the argument INVITE, or - for standard input"
        )
    if bool(options["invite"]) == bool(options["url"]):
        raise click.UsageError("specify either an INVITE, or --url with a TOTP code")
    if options["url"]:
        if not options["pin"]:
            prompt.require_interactive_terminal(
                ctx, "the CA's fingerprint must be confirmed", "--pin"
            )
        return {"url": options["url"], "pin": normalize_ca_fingerprint(options["pin"])}, ""
    ticket = _read_invite(options["invite"])
    _require_pin_matches_invite(options["pin"], ticket)
    return {"invite": encode_invite(ticket)}, ticket.host


def _require_pin_matches_invite(pin: str, ticket: InviteTicket) -> None:
    if pin and normalize_ca_fingerprint(pin) != ticket.pin:
        raise errors.PinMismatchError(
            "--pin does not match the CA fingerprint in the invite; nothing was sent",
            hint=t"to check the fingerprint, {Command('certmesh ca show', on='the CA')}",
        )


def _read_invite(invite_args: tuple[str, ...]) -> InviteTicket:
    """Decode the invite from the arguments, or from stdin for `-`."""
    if invite_args != (user_input.STDIN,):
        return decode_invite(" ".join(invite_args))
    if (ticket := _read_invite_from_stdin()) is None:
        raise click.UsageError("expected an invite on standard input, but it is empty")
    return ticket


def _read_invite_from_stdin() -> InviteTicket | None:
    with (
        user_input.open_stream(user_input.STDIN) as file,
        user_input.prompt_if_terminal(file, "Paste the invite, or press Ctrl-D to stop"),
    ):
        return _find_invite(file)


def _find_invite(file: BinaryIO) -> InviteTicket | None:
    """Return the invite, or None if the input is blank.

    Pasted text has no end marker on a terminal, so decoding is attempted after each line.
    """
    text = ""
    try:
        for number, line in iter_numbered_decoded_lines(file):
            text += f"{line}\n"
            with contextlib.suppress(errors.InviteMalformedError):
                return decode_invite(text)
            if len(text) > PASTED_LENGTH_MAX or number >= PASTED_LINES_MAX:
                raise UsageError(
                    t"found no invite in the first {format_count(number, 'line')} of standard "
                    t"input; pass only the cm1:... line that "
                    t"`{Command('certmesh invite create')}` printed"
                )
    except EncodingError as error:
        raise click.UsageError(f"standard input: {error}") from None
    return decode_invite(text) if text.strip() else None


def normalize_ca_fingerprint(text: str) -> str:
    """Normalize a fingerprint to 64 lowercase hex digits, ignoring separators."""
    compact = remove_whitespace(text).lower().removeprefix("sha256")
    digits = compact.translate(dict.fromkeys(map(ord, ":-=")))
    if text and (len(digits) != PIN_DIGITS or set(digits) - set("0123456789abcdef")):
        raise UsageError(
            t"--pin must be the {PIN_DIGITS} hex digits shown by `{Command('certmesh ca show')}`"
        )
    return digits


def _enroll_this_host(
    ctx: CLIContext, home: NodeHome, params: dict[str, Any], options: Mapping[str, Any]
) -> EnrollMessage:
    wait: Duration | None = options["wait"]
    params |= {"host": home.settings.node.name, "sans": list(home.settings.node.sans)}
    params |= {"wait_s": wait.s if wait else 0, "dry_run": options["dry_run"]}
    confirmed_pin = ""
    if "url" in params:
        if not params["pin"]:
            params["pin"] = confirmed_pin = _confirm_fingerprint(ctx, home, params)
        params["totp"] = (
            ""
            if options["dry_run"]
            else prompt.read_totp_code(
                ctx, options["totp_file"] or options["totp"], "TOTP code", "--totp-file"
            )
        )
    check = params | {"dry_run": True}
    guard.require_same_mesh(ctx, lambda: _run_enroll_subprocess(ctx, home, check, confirmed_pin))
    return _run_enroll_subprocess(ctx, home, params, confirmed_pin)


def _confirm_fingerprint(ctx: CLIContext, home: NodeHome, params: Mapping[str, Any]) -> str:
    """Fetch the CA's fingerprint, ask the user to confirm it, and return it."""
    probe = {"url": params["url"], "probe": True, "host": params["host"], "totp": "", "pin": ""}
    for message in _stream_enroll_messages(home, probe):
        if message.get("kind") == "fault":
            raise msgspec.convert(message, HelperProcessErrorOutput, strict=False).to_exception()
        if message.get("kind") == "fingerprint":
            ctx.screen.print_note(f"CA  sha256 {group_digits(str(message['pin']))}")
            ctx.screen.print_note(t"to compare, {Command('certmesh ca show', on='the CA')}")
            if prompt.ask_yes_no(ctx, "Do the fingerprints match?"):
                return str(message["pin"])
            raise errors.PinMismatchError("the CA fingerprint was not confirmed; nothing was sent")
    raise subprocesses.build_helper_crash_error(ENROLL_MODULE, 0, home.paths)


def _stream_enroll_messages(home: NodeHome, params: Mapping[str, Any]) -> Iterator[dict[str, Any]]:
    content = msgspec.json.encode(dict(params))
    return subprocesses.stream_json_from_helper_process(
        ENROLL_MODULE, home.paths, str(home.paths.settings), stdin=content
    )


def _run_enroll_subprocess(
    ctx: CLIContext, home: NodeHome, params: Mapping[str, Any], confirmed_pin: str
) -> EnrollMessage:
    """Run the enroll subprocess, print its progress, and return its final message.

    `confirmed_pin` is not printed again, because the user has just seen it.
    """
    last: EnrollMessage = {}
    for message in _stream_enroll_messages(home, params):
        # A "waiting" message omits the verification phrase, so keep the previous one's fields.
        last = {**last, **message} if message.get("kind") == "waiting" else message
        if message.get("kind") == "fingerprint" and message.get("pin") != confirmed_pin:
            ctx.screen.print_note(f"CA  sha256 {group_digits(str(message.get('pin', '')))}")
        if message.get("kind") == "retrying":
            ctx.screen.print_note(f"{message.get('detail')}; trying again")
        if message.get("kind") == "pending":
            if reason := message.get("approval_reason"):
                ctx.screen.print_note(f"the code is right, but needs approval because {reason}")
            words = "  ".join(map(str, message.get("words", ())))
            ctx.screen.print_note(f"waiting for approval; verification phrase:  {words}")
    if last.get("kind") == "fault":
        raise msgspec.convert(last, HelperProcessErrorOutput, strict=False).to_exception()
    if last.get("kind") not in FINAL_MESSAGE_KINDS:
        raise subprocesses.build_helper_crash_error(ENROLL_MODULE, 0, home.paths)
    return last


def _report_join_result(ctx: CLIContext, outcome: EnrollMessage) -> int:
    """Print the result of the join and return the exit status."""
    kind = str(outcome.get("kind", "checked"))
    fields = {name: value for name, value in outcome.items() if name != "kind"}
    if isinstance(fields.get("not_after"), int):
        fields["not_after"] = format_rfc3339(fields["not_after"])
    if isinstance(fields.get("retry_after_ms"), int):
        fields["retry_after_s"] = fields.pop("retry_after_ms") / 1000
    if "serial" in outcome:
        advice = Sentence(
            t"to change it, run "
            t"{Command(f'certmesh host rename {LOCALHOST} NAME', on='the primary')}"
        )
        warn_if_named_localhost(ctx, str(outcome.get("host")), advice)
    if ctx.json:
        ctx.screen.print_json("join", {"state": kind, "changed": "serial" in outcome} | fields)
    elif kind == "joined" and "serial" not in outcome:
        ctx.screen.line(f"{outcome.get('host')} {ALREADY_MEMBER} {outcome.get('mesh')}")
    elif kind == "joined":
        serial = f"  certificate {str(outcome['serial'])[:16]}" if ctx.verbose else ""
        ctx.screen.line(f"joined {outcome.get('mesh')} as {outcome.get('host')}{serial}")
        _print_note_if_hostname_differs(ctx, str(outcome.get("host")))
        if outcome.get("warning"):
            ctx.screen.print_note(str(outcome["warning"]))
        _print_note_if_certificate_has_no_ip(ctx, str(outcome.get("host")))
        if start_offer.ask_if_watched(ctx):
            return start_offer.start(ctx)
        ctx.screen.line(t"next  {ctx.format_command('up')}")
    elif kind == "waiting":
        ctx.screen.line("still waiting for approval; run the same command again to resume")
    else:
        ctx.screen.line("checked: the CA is reachable and has the expected fingerprint")
    return Exit.WAITING if kind == "waiting" else Exit.OK


def _print_note_if_certificate_has_no_ip(ctx: CLIContext, host: str) -> None:
    """Print a note if the certificate has no IP address, as after a join through NAT."""
    with contextlib.suppress(OSError, errors.MeshError):
        live = ctx.paths.certificates / host / "live"
        names = read_leaf_summary(live / "cert.pem").names
        addresses = filter_ip_literals(ctx.settings.node.addresses) or detect_addresses()
        if not addresses or filter_ip_literals(names):
            return
        if permitted := filter_names_permitted_by_chain(live / "chain.pem", addresses):
            ctx.screen.print_note(
                t"the certificate has no IP address, because the CA saw this host at an address "
                t"that it cannot certify for it; to add one, run "
                t"{Command(f'certmesh host names {host} --add {permitted[0]}', on='the primary')}"
            )
        else:
            ctx.screen.print_note(
                f"the certificate has no IP address, because {addresses[0]} is outside the "
                "networks that this CA may certify; clients must reach this host by name"
            )


def _print_note_if_hostname_differs(ctx: CLIContext, host: str) -> None:
    """Print a note if this host's name in the mesh differs from the machine's hostname."""
    machine = derive_node_name_from_hostname()
    if machine != LOCALHOST and not rejoin_hint.is_named_after(host, machine):
        ctx.screen.print_note(
            t"this machine's hostname is {machine}, but its mesh name is {host}; if no other host "
            t"has that name, you can run "
            t"{Command(f'certmesh host rename {host} {machine}', on='the primary')}"
        )
