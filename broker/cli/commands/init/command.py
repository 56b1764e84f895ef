"""`certmesh init`: create a new mesh and print its one-time secrets."""

import os
from pathlib import Path
from typing import Any

import click
import msgspec
from msgspec.structs import asdict

from broker.cli.commands import start_offer
from broker.cli.commands.init import profiles, recovery_kit, report
from broker.cli.context import CLIContext
from broker.cli.node.ca_options import (
    CAOptions,
    choose_root_kind,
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
from broker.cli.terminal.prompt import ask_text, read_secret_from_file_or_stdin
from broker.cli.user_files import check_new_file_can_be_created
from broker.common import path_checks, sentences
from broker.common.clock import wall_clock_s
from broker.common.display.wordlist import generate_passphrase
from broker.common.errors import MeshError, MeshExistsError
from broker.common.runtime.exit_codes import Exit
from broker.common.sentences import Sentence
from broker.wire.authority.ca import CreateMeshParams, CreateMeshResult, MeshOptions
from broker.wire.authority.profiles import PROFILE_ALIASES, PROFILES, ProfileDefaults
from broker.wire.base import Body
from broker.wire.monitoring.problems import ProblemCode
from broker.wire.node import Membership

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
    help="just-me (solo): one administrator. my-team (team; the default for scripts, --yes and "
    "--json): decisions need an operator's name. my-organization (org): the CA is also locked "
    "after each boot. Hosts join by invite in all three.",
)
@click.option(
    "--open-enrollment/--closed",
    "enrollment_open",
    default=None,
    help="Whether hosts can also enroll with a TOTP code (default: only by invite).",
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
    help="Limit the root to only the permitted domains and networks, instead of all private ones. "
    "Permitting even a private one later then requires a new root on every device.",
)
@click.option(
    "--unlimited-root",
    is_flag=True,
    help="Let the root vouch for any name and purpose. Whoever unlocks its key can then "
    "impersonate any website to the devices that trust it.",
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

    The root is limited to private domains and networks, and those that you add here.

    On a terminal, prompts for NAME and the domains if they are not given; all have defaults.
    Without --profile, it then makes a mesh for one administrator, and offers to start the
    node if it has a systemd unit. The secrets are shown only once. A failed attempt is rolled back.

    Exit status: 0 created or already exists, 3 created but the recovery kit could not be written
    or the node did not start, 9 exists but differs from the options.
    """
    reject_accidental_user_node(ctx, "init NAME")
    node = _apply_node_name_from_environment(ctx, pop_node_options(options))
    options["root_kind"] = choose_root_kind(options)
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
    if not path_checks.exists(ctx.settings_file):
        reject_container_id_as_node_name(node.requested_settings())
    kit = check_new_file_can_be_created(options["kit"], "kit") if options["kit"] else None
    csr_path = check_csr_file_can_be_created(options["request"])
    external_root = _load_external_root(ctx, options)
    name = options["name"] or ask_text(ctx, "Mesh name", DEFAULT_MESH_NAME)
    expects_questions = not (options["name"] and options["profile"])
    host = _choose_default_node_name(ctx, node, may_ask=expects_questions)
    is_guided = _is_guided(ctx, options)
    profile = _choose_profile(options, is_guided=is_guided)
    ca_passphrase, generated_passphrase = _choose_passphrase(options["passphrase_file"])
    home = prepare_node_home_directory(
        ctx.home,
        node.requested_settings(),
        build_default_node_settings(host),
    )
    try:
        if expects_questions:
            ca_options = _prompt_for_names(ctx, home, ca_options)
        will_start = is_guided and start_offer.ask(ctx)
        created = _create_mesh(home, name, ca_passphrase, profile, external_root, ca_options)
        sign = (
            write_cross_sign_csr(home.paths, csr_path, ca_passphrase, options["root"])
            if csr_path
            else None
        )
    except BaseException:
        home.undo_config_file_changes()
        raise
    has_kit_file = kit is not None and _try_write_recovery_kit(ctx, kit, created)
    warn_about_bridge_network(ctx)
    warn_if_named_localhost(
        ctx,
        home.settings.node.name,
        Sentence(
            t"a key holder cannot be renamed, so before other hosts join, run "
            t"{ctx.format_command('ca destroy')} and "
            t"{ctx.format_command('config unset node.name')}, then repeat this with --node-name "
            t"NAME"
        ),
    )
    if options["qr"]:
        report.print_totp_qr(ctx, created)
    report.NewMesh(
        msgspec.structs.replace(created, recovery="") if has_kit_file else created,
        profile,
        generated_passphrase=generated_passphrase,
        sign=sign,
        root_kind=ca_options.root_kind or "private",
        shows_profile=not is_guided or profile.enrollment_open,
        shows_totp_key=profile.enrollment_open or options["qr"],
        will_start=will_start,
    ).print(ctx)
    status = _report_kit_file(ctx, kit, is_written=has_kit_file)
    return max(status, start_offer.start(ctx)) if will_start else status


def _is_read_by_person(ctx: CLIContext) -> bool:
    return ctx.is_interactive and not (ctx.yes or ctx.json)


def _is_guided(ctx: CLIContext, options: dict[str, Any]) -> bool:
    """Return whether a person runs this, and has left the choice of a profile to us."""
    return _is_read_by_person(ctx) and not options["profile"]


def _choose_passphrase(source: str | None) -> tuple[str, str]:
    """Return the passphrase, and what to print of it, which is nothing if the user supplied it."""
    if source:
        return read_secret_from_file_or_stdin(source, "New passphrase", is_new=True), ""
    generated = generate_passphrase()
    return generated, generated


def _report_kit_file(ctx: CLIContext, kit: Path | None, *, is_written: bool) -> int:
    if is_written:
        ctx.screen.print_note(f"wrote the recovery kit to {kit}; print it, then delete the file")
    return Exit.OK if is_written or kit is None else Exit.ATTENTION


def _choose_default_node_name(ctx: CLIContext, node: NodeOptions, *, may_ask: bool) -> str:
    """Return the name that applies unless one is set. Ask for one if the machine has none."""
    if variable := os.environ.get(NODE_NAME_VARIABLE, "").lower():
        return variable
    machine = derive_node_name_from_hostname()
    if machine != LOCALHOST or not may_ask or not ctx.is_interactive or ctx.yes:
        return machine
    is_in_file = path_checks.exists(ctx.settings_file) and bool(ctx.settings.node.name)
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
            hint="to apply them: " + sentences.join("; ", map(ctx.format_command, commands)),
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
    ctx.screen.line(f'mesh "{membership.mesh_name}" already exists; this host is {membership.host}')
    ctx.screen.print_note(t"nothing was changed; next: {ctx.format_command('up')}")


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
    added = prompt_for_domains(ctx, home.settings.policy.names, ca_options)
    domains = (*ca_options.domains, *added)
    host_domain = ca_options.host_domain or prompt_for_host_domain(ctx, domains)
    return msgspec.structs.replace(ca_options, domains=domains, host_domain=host_domain)


def _choose_profile(options: dict[str, Any], *, is_guided: bool) -> ProfileDefaults:
    named = profiles.get_profile(options["profile"] or profiles.DEFAULT_PROFILE)
    profile = profiles.GUIDED_PROFILE if is_guided else named
    return profiles.apply_profile_overrides(profile, options)


def _load_external_root(ctx: CLIContext, options: dict[str, Any]) -> ExternalRoot:
    """Load the external root that will cross-sign the CA. The result is empty without --root."""
    root = options["root"]
    key = options["root_key"]
    request = options["request"]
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
        **{name: value for name, value in asdict(ca_options).items() if value is not None},
    )
    return run_broker_subcommand(
        home.paths, "create", params, CreateMeshResult, progress_text="creating the CA"
    )
