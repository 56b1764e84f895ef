"""`certmesh init`: create a new mesh and print its one-time secrets."""

import os
import sys
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import click
import msgspec
from msgspec.structs import asdict

from broker.cli.commands.init import profiles, recovery_kit
from broker.cli.context import OPERATOR_VARIABLE, CLIContext
from broker.cli.node.ca_options import (
    CAOptions,
    domain_option,
    network_option,
    prompt_for_domains,
    prompt_for_host_domain,
    require_existing_ca_matches,
)
from broker.cli.node.external_root import (
    PASSWORD_FLAG,
    ExternalRoot,
    check_csr_file_can_be_created,
    load_external_root,
    validate_external_root_options,
    write_cross_sign_csr,
)
from broker.cli.node.home import NodeHome, check_not_enrolled, prepare_node_home_directory
from broker.cli.node.idempotency import find_membership_from_earlier_init
from broker.cli.node.options import (
    LOCALHOST,
    NodeOptions,
    add_node_options,
    build_default_node_settings,
    derive_node_name_from_hostname,
    pop_node_options,
    reject_container_id_as_node_name,
    warn_about_bridge_network,
    warn_if_named_localhost,
)
from broker.cli.node.subprocesses import run_broker_subcommand
from broker.cli.options import CommandWithGlobalOptions, pass_session
from broker.cli.service.control import reject_accidental_user_node
from broker.cli.ssh import guard
from broker.cli.terminal.arguments import HOST
from broker.cli.terminal.json_output import to_json_value
from broker.cli.terminal.output import draw_qr
from broker.cli.terminal.prompt import ask_text, read_secret_from_file_or_stdin
from broker.cli.user_files import check_new_file_can_be_created
from broker.common.clock import wall_clock_s
from broker.common.display.formatting import group_digits
from broker.common.display.wordlist import generate_passphrase
from broker.common.errors import MeshError, MeshExistsError
from broker.common.runtime.exit_codes import Exit
from broker.wire.authority import CreateMeshParams, CreateMeshResult, MeshOptions
from broker.wire.base import Body
from broker.wire.node import Membership
from broker.wire.problems import ProblemCode
from broker.wire.profiles import PROFILE_ALIASES, PROFILES, ProfileDefaults

DEFAULT_MESH_NAME = "home"
SUGGESTED_NODE_NAME = "ca"
NODE_NAME_VARIABLE = "CERTMESH_NODE_NAME"


@click.command(cls=CommandWithGlobalOptions)
@click.argument("name", required=False, type=HOST)
@domain_option
@click.option(
    "--host-domain",
    default="",
    metavar="DOMAIN",
    help="Give every host the name HOST.DOMAIN, such as nas.lan. Implies --domain.",
)
@network_option
@click.option(
    "--profile",
    type=click.Choice([*PROFILES, *PROFILE_ALIASES]),
    help="just-me (solo): hosts join with a TOTP code. my-team (team, default): a named "
    "operator must also approve each join. my-organization (org): enrollment is "
    "closed and the CA is locked after each boot. The next four options override "
    "the profile.",
)
@click.option(
    "--open-enrollment/--closed",
    "enrollment_open",
    default=None,
    help="Whether hosts can enroll with a TOTP code.",
)
@click.option(
    "--approval/--no-approval", default=None, help="Whether each TOTP enrollment requires approval."
)
@click.option(
    "--operator-required/--no-operator-required",
    default=None,
    help="Whether an operator name is required for decisions.",
)
@click.option(
    "--unattended/--attended", default=None, help="Whether the CA unlocks automatically at boot."
)
@click.option(
    "--passphrase-file",
    metavar="PATH|-",
    help="Read the CA passphrase from a file or stdin instead of generating one.",
)
@click.option(
    "--root",
    default="",
    metavar="FILE",
    help="Existing root certificate to cross-sign the CA with.",
)
@click.option(
    "--root-key",
    default="",
    metavar="FILE",
    help="Private key of --root. It is used once and not stored.",
)
@click.option(
    PASSWORD_FLAG,
    default="",
    metavar="PATH|-",
    help="Read the password for --root and --root-key from a file or stdin.",
)
@click.option(
    "--request",
    default="",
    metavar="FILE",
    help="Write a CSR to FILE, to be signed by the existing root.",
)
@click.option(
    "--constrain-root",
    is_flag=True,
    help="Limit the root, too, to the permitted domains and networks. Permitting more later then "
    "requires a new root on every device.",
)
@click.option(
    "--critical-constraints",
    is_flag=True,
    help="Mark the name constraints critical. Mbed TLS clients then cannot connect.",
)
@click.option(
    "--crl-url",
    default="",
    metavar="URL",
    help="Put a CRL distribution point under this http:// URL into certificates.",
)
@click.option("--kit", default="", metavar="FILE", help="Write a printable recovery kit to FILE.")
@click.option("--qr", is_flag=True, help="Also print the TOTP key as a QR code on stderr.")
@add_node_options
@pass_session
def init(ctx: CLIContext, /, **options: Any) -> int:
    """Create a new mesh with this host as its CA.

    On a terminal, prompts for NAME, the profile and the domains if they are not given; all have
    defaults. The passphrase, TOTP key and recovery kit are shown only once. A failed attempt is
    rolled back.

    Exit status: 0 created or already exists, 3 created but the recovery kit could not be written,
    9 exists but differs from the options.
    """
    reject_accidental_user_node(ctx, "init NAME")
    node = _apply_node_name_from_environment(ctx, pop_node_options(options))
    ca_options = CAOptions(**{field: options[field] for field in CAOptions.__struct_fields__})
    if (
        membership := find_membership_from_earlier_init(
            ctx, options["name"] or "", node.requested_settings()
        )
    ) is not None:
        _check_repeated_init(ctx, options, ca_options)
        _report_mesh_already_exists(ctx, membership)
        return Exit.OK
    check_not_enrolled(ctx.home)
    guard.require_disabled(ctx)
    if not ctx.settings_file.exists():
        reject_container_id_as_node_name(node.requested_settings())
    kit = check_new_file_can_be_created(options["kit"], "kit") if options["kit"] else None
    csr_path = check_csr_file_can_be_created(options["request"])
    external_root = _load_external_root(ctx, options)
    name = options["name"] or ask_text(ctx, "Mesh name", DEFAULT_MESH_NAME)
    expects_questions = not (options["name"] and options["profile"])
    host = _choose_default_node_name(ctx, node, may_ask=expects_questions)
    profile = _choose_profile(ctx, options)
    source = options["passphrase_file"]
    ca_passphrase = (
        read_secret_from_file_or_stdin(source, "New passphrase", is_new=True)
        if source
        else generate_passphrase()
    )
    home = prepare_node_home_directory(
        ctx.home,
        node.requested_settings(),
        build_default_node_settings(host),
    )
    try:
        if expects_questions and not ca_options.host_domain:
            ca_options = _prompt_for_names(ctx, home, ca_options)
        created = _create_mesh(home, name, ca_passphrase, profile, external_root, ca_options)
        sign = (
            write_cross_sign_csr(home.paths, csr_path, ca_passphrase, options["root"])
            if csr_path
            else None
        )
    except BaseException:
        home.undo_config_file_changes()
        raise
    status = Exit.OK
    if kit is not None and _try_write_recovery_kit(ctx, kit, created):
        created = msgspec.structs.replace(created, recovery="")
    elif kit is not None:
        status = Exit.ATTENTION
    warn_about_bridge_network(ctx)
    warn_if_named_localhost(
        ctx,
        home.settings.node.name,
        "a key holder cannot be renamed, so before other hosts join, run "
        f"{ctx.format_command('ca destroy')} and {ctx.format_command('config unset node.name')}, "
        "then repeat this with --node-name NAME",
    )
    if options["qr"]:
        _print_totp_qr(ctx, created)
    _print_new_mesh(
        ctx,
        created,
        words="" if source else ca_passphrase,
        profile=profile,
        sign=sign,
        is_root_constrained=ca_options.constrain_root,
    )
    if kit is not None and status == Exit.OK:
        ctx.screen.print_note(f"wrote the recovery kit to {kit}; print it, then delete the file")
    return status


def _choose_default_node_name(ctx: CLIContext, node: NodeOptions, *, may_ask: bool) -> str:
    """Return the name that applies unless one is set. Ask for one if the machine has none."""
    if variable := os.environ.get(NODE_NAME_VARIABLE, "").lower():
        return variable
    machine = derive_node_name_from_hostname()
    if machine != LOCALHOST or not may_ask or not ctx.is_interactive or ctx.yes:
        return machine
    is_in_file = ctx.settings_file.exists() and bool(ctx.settings.node.name)
    if is_in_file or ("node", "name") in node.requested_settings():
        return machine
    question = f"Name of this host in the mesh (its hostname is only {machine})"
    return ask_text(ctx, question, SUGGESTED_NODE_NAME).lower()


def _check_repeated_init(ctx: CLIContext, options: dict[str, Any], ca_options: CAOptions) -> None:
    require_existing_ca_matches(ctx.paths.authority, ca_options)
    _require_existing_policy_matches(ctx, options)
    if options["kit"]:
        ctx.screen.warn(
            ProblemCode.INIT_KIT_NOT_WRITTEN,
            "no recovery kit was written: its secret exists only during the first init",
        )


def _require_existing_policy_matches(ctx: CLIContext, options: dict[str, Any]) -> None:
    """Reject a repeated `init` whose profile, host domain or external root the mesh lacks."""
    names = ("profile", *profiles.PROFILE_FIELDS, "host_domain", "root", "request")
    if all(options[name] in {None, ""} for name in names):
        return
    mesh = run_broker_subcommand(
        ctx.paths, "options", Body(), MeshOptions, progress_text="reading the policy"
    )
    if commands := profiles.list_commands_to_match(mesh, options):
        raise MeshExistsError(
            "the mesh already exists, and differs from these options; nothing was changed",
            hint="to apply them: " + "; ".join(map(ctx.format_command, commands)),
        )


def _apply_node_name_from_environment(ctx: CLIContext, node: NodeOptions) -> NodeOptions:
    """Use the name from the environment, which overrides the settings file at every start."""
    name = os.environ.get(NODE_NAME_VARIABLE, "").lower()
    if name and node.node_name not in {"", name}:
        ctx.screen.warn(
            ProblemCode.SETTINGS_OVERRIDDEN,
            f"{NODE_NAME_VARIABLE} overrides --node-name: this host is {name}",
        )
        return msgspec.structs.replace(node, node_name=name)
    return node


def _report_mesh_already_exists(ctx: CLIContext, membership: Membership) -> None:
    """Report that the mesh already exists. Its secrets cannot be shown again."""
    domain = membership.server_name.partition(".")[2]
    if ctx.json:
        existing = CreateMeshResult(
            membership.mesh_id,
            membership.mesh_name,
            domain,
            membership.pin,
            membership.host,
            "",
            "",
        )
        next_steps = [ctx.format_command("up"), ctx.format_command("status")]
        payload = to_json_value(existing) | {"home": str(ctx.home), "next": next_steps}
        ctx.screen.print_json("init", payload | {"changed": False})
        return
    ctx.screen.line(
        f'mesh "{membership.mesh_name}" already exists; '
        f"this host is {membership.host}, domain {domain}"
    )
    ctx.screen.print_note(f"nothing was changed; next: {ctx.format_command('up')}")


def _try_write_recovery_kit(ctx: CLIContext, kit: Path, created: CreateMeshResult) -> bool:
    """Write the recovery kit and return whether that succeeded.

    A failure only warns, because the mesh already exists and its one-time secrets must still be
    printed.
    """
    try:
        recovery_kit.write_recovery_kit(
            kit, recovery_kit.render_recovery_kit(created, wall_clock_s())
        )
    except MeshError as error:
        ctx.screen.warn(
            ProblemCode.INIT_KIT_NOT_WRITTEN,
            f"{error.detail}; no recovery kit was written, so the secret is shown below, only once",
        )
        return False
    return True


def _prompt_for_names(ctx: CLIContext, home: NodeHome, ca_options: CAOptions) -> CAOptions:
    domains = ca_options.domains or prompt_for_domains(ctx, home.settings.policy.names)
    host_domain = prompt_for_host_domain(ctx, domains)
    return msgspec.structs.replace(ca_options, domains=domains, host_domain=host_domain)


def _choose_profile(ctx: CLIContext, options: dict[str, Any]) -> ProfileDefaults:
    return profiles.apply_profile_overrides(
        profiles.get_profile(options["profile"] or _prompt_for_profile(ctx)), options
    )


def _prompt_for_profile(ctx: CLIContext) -> str:
    if ctx.is_interactive and not ctx.yes:
        ctx.screen.print_note("Choose a profile. Each of its settings can be changed later.")
        for name, row in PROFILES.items():
            ctx.screen.print_note(f"  {name:<16} {profiles.describe_profile(row)}")
    answer = ask_text(ctx, f"Profile ({', '.join(PROFILES)})", profiles.DEFAULT_PROFILE)
    if answer not in {*PROFILES, *PROFILE_ALIASES}:
        raise click.UsageError(f'unknown profile "{answer}"; choose from: {", ".join(PROFILES)}')
    return answer


def _load_external_root(ctx: CLIContext, options: dict[str, Any]) -> ExternalRoot:
    """Load the external root that will cross-sign the CA. The result is empty without --root."""
    root, key, request = options["root"], options["root_key"], options["request"]
    validate_external_root_options(root=root, key=key, request=request)
    if not root:
        return ExternalRoot(())
    return load_external_root(ctx, root, key, options["root_password_file"], needs_key=not request)


def _create_mesh(
    home: NodeHome,
    name: str,
    ca_passphrase: str,
    profile: ProfileDefaults,
    external_root: ExternalRoot,
    ca_options: CAOptions,
) -> CreateMeshResult:
    """Run `python -m broker create` to create the CA and initialize the ledger."""
    params = CreateMeshParams(
        name=name,
        passphrase=ca_passphrase,
        credential=profile.unattended,
        enrollment_open=profile.enrollment_open,
        policy=profiles.build_initial_policy(profile, home.settings.policy),
        outside=external_root.certificates,
        outside_key=external_root.key,
        backup_copies=profile.name in {"just-me", "my-team"},
        reporters=True,
        **asdict(ca_options),
    )
    return run_broker_subcommand(
        home.paths, "create", params, CreateMeshResult, progress_text="creating the CA"
    )


def _print_new_mesh(
    ctx: CLIContext,
    created: CreateMeshResult,
    *,
    words: str,
    profile: ProfileDefaults,
    sign: tuple[str, str] | None,
    is_root_constrained: bool,
) -> None:
    # Hosts cannot join while the CA is locked.
    unlock = () if profile.unattended else ("ca unlock",)
    next_steps = [
        ctx.format_command(line) for line in ("up", *unlock, "invite create HOST", "status")
    ]
    if sign is not None:
        next_steps += [sign[0], ctx.format_command(f"ca install {sign[1]}")]
    if ctx.json:
        payload = (
            to_json_value(created)
            | asdict(profile)
            | {"name": created.name, "profile": profile.name}
        )
        payload |= {"home": str(ctx.home), "next": next_steps, "changed": True}
        # Print the passphrase only if it was generated, never one that the user supplied.
        ctx.screen.print_json("init", payload | ({"passphrase": words} if words else {}))
        return
    screen = ctx.screen
    screen.report_all(created.problems)
    screen.line(
        f'mesh "{created.name}" created; this host is {created.host}, domain {created.domain}'
    )
    screen.line()
    rows = [
        ("CA", f"sha256 {group_digits(created.pin)}"),
        ("profile", f"{profile.name}: {profiles.describe_profile(profile)}"),
    ]
    if ctx.verbose:
        rows.append(("settings", str(ctx.settings_file)))
    rows += _build_permitted_name_rows(ctx, created, is_root_constrained=is_root_constrained)
    screen.print_label_value_pairs(rows)
    screen.line()
    screen.line("next")
    if profile.operator_required and not ctx.operator and os.geteuid() == 0:
        screen.line(f"  export {OPERATOR_VARIABLE}=YOU   (set an operator name for the audit log)")
    for line in next_steps:
        remark = (
            ("   (required after each start with this profile)")
            if line == ctx.format_command("ca unlock")
            else ""
        )
        remark = (
            ("   (on the machine with the root key)")
            if sign is not None and line == sign[0]
            else remark
        )
        screen.line(f"  {line}{remark}")
    _print_secrets(ctx, created, words)


def _print_totp_qr(ctx: CLIContext, created: CreateMeshResult) -> None:
    if created.totp_uri:
        ctx.screen.print_note("TOTP key, to scan with an authenticator app:")
        draw_qr(created.totp_uri, sys.stderr)
        sys.stderr.flush()


def _print_secrets(ctx: CLIContext, created: CreateMeshResult, ca_passphrase: str) -> None:
    """Print the one-time secrets. Call this last, so that they stay on a 24-line screen."""
    key = created.totp_key or "".join(urlsplit(created.totp_uri).query.partition("secret=")[2:])
    rows = []
    if key:
        rows.append(("TOTP key", group_digits(key.partition("&")[0].replace(" ", ""))))
        rows.append(("", "optional: lets hosts join with a code from an authenticator app"))
    if ca_passphrase:
        rows.append(("passphrase", ca_passphrase))
        rows.append(("", "unlocks the CA; you need it to renew the CA or add a domain"))
    rows += _build_recovery_secret_rows(created)
    if rows:
        ctx.screen.line()
        ctx.screen.line("write this down now: it is shown only once")
        ctx.screen.verbatim.print_label_value_pairs(rows)


def _build_permitted_name_rows(
    ctx: CLIContext, created: CreateMeshResult, *, is_root_constrained: bool
) -> list[tuple[str, str]]:
    rows = []
    names = ", ".join(f"HOST.{one}" for one in (created.host_domain, created.domain) if one)
    if created.host_domain:
        rows.append(("host names", names))
    elif ctx.verbose:
        command = ctx.format_command("ca policy set host_domain=DOMAIN")
        rows.append(("host names", f"{names}; to add a domain: {command}"))
    rows.append(("may sign", ", ".join(created.permitted_names)))
    rows.append(("", ", ".join(created.permitted_networks) or "no IP addresses"))
    if is_root_constrained:
        remark = "the root has the same limits: permitting more requires a new root on every device"
        rows.append(("", remark))
    elif ctx.verbose:
        rows.append(("", f"to permit more: {ctx.format_command('ca reissue --domain DOMAIN')}"))
    return rows


def _build_recovery_secret_rows(created: CreateMeshResult) -> list[tuple[str, str]]:
    """Return the rows that show the recovery kit, unless it went to a recovery kit file."""
    if not created.recovery:
        return []
    first, *others = recovery_kit.format_secret_lines(created.recovery)
    rows = [("recovery", first), *(("", line) for line in others)]
    return [*rows, ("", "the recovery kit: you cannot restore a backup without it")]
