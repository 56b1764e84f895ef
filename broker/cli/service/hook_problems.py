"""Find the reasons why a hook cannot run on this installation, without running it."""

import pwd
import shlex
import shutil
from pathlib import Path

import msgspec

from broker.cli.context import CLIContext
from broker.cli.node.privileges import run_as_root_if_started_as_root
from broker.cli.node.system_tools import TOOL_PATH, build_executable_search_path
from broker.cli.service import polkit, sandbox
from broker.cli.service.unit import SystemdUnit
from broker.common.duration import format_duration_exact
from broker.common.errors import ConflictError, UnavailableError
from broker.common.sentences import Command, Sentence, Wording, with_sudo
from broker.common.settings.hooks import get_default_hook_events
from broker.common.settings.sections import HookSettings, NodeSettings, Settings

SETUID_PROGRAMS = frozenset({"sudo", "doas", "su", "pkexec"})
GUIDE = 'see "Hooks that need root" in docs/reference/installation.md'


class HookProblem(msgspec.Struct, frozen=True):
    """Why a hook cannot run, and what to do about it."""

    reason: str
    hint: Wording


def is_root_node(settings: Settings) -> bool:
    """Return whether the process that starts this node's hooks runs as root."""
    return polkit.get_hook_user_name(settings) in {"", "root"}


def choose_user_for_systemctl(settings: Settings, user: str) -> str:
    """Return the `user` with which a systemctl hook works on this node.

    A root node needs `root`, unless the operator chose a user. Any other node has polkit instead.
    """
    if not is_root_node(settings):
        return "" if user == "root" else user
    is_default = settings.node.hook_user in {"", NodeSettings().hook_user}
    return user or ("root" if is_default else "")


def find_problem(
    ctx: CLIContext,
    settings: Settings,
    hook: HookSettings,
    unit: SystemdUnit | None,
    *,
    is_timer: bool,
) -> HookProblem | None:
    """Return why `hook` cannot run on the node that `unit` runs, or None. Ignores polkit."""
    if problem := _find_user_problem(ctx, settings, hook):
        return problem
    if unit is not None and unit.system and not is_root_node(settings):
        problem = find_sandbox_problem(ctx, hook)
        if problem and not sandbox.is_relaxed(unit):
            return problem
    return find_missing_program(ctx, hook, has_shell_path=unit is None and not is_timer)


def find_missing_permission(
    ctx: CLIContext, settings: Settings, hook: HookSettings
) -> HookProblem | None:
    """Return a problem if polkit denies the hook's systemctl command now."""
    try:
        grant = polkit.find_polkit_grant_for_command(settings, hook.command)
    except ConflictError:
        return None  # it may be a query such as is-active, which needs no permission
    if grant is None or not polkit.is_denied(grant):
        return None
    try:
        with run_as_root_if_started_as_root():
            polkit.require_rules_dir(grant, _format_allow_command(ctx, hook))
    except UnavailableError as error:
        return HookProblem(error.detail, error.marked_hint)
    return HookProblem(
        f"polkit does not let {grant.user} {grant.verb} {', '.join(grant.units)}",
        _format_allow_command(ctx, hook),
    )


def find_sandbox_problem(ctx: CLIContext, hook: HookSettings) -> HookProblem | None:
    """Return why the system unit's default sandbox keeps `hook` from starting, or None."""
    program = Path(hook.command[0])
    if program.name in SETUID_PROGRAMS:
        return HookProblem(
            f"the systemd unit does not let {program.name} gain privileges",
            format_unit_advice(ctx, hook),
        )
    if program.is_absolute() and (
        sandbox.is_hidden(program) or sandbox.is_hidden(program.resolve())
    ):
        moved = (f"/usr/local/bin/{program.name}", *hook.command[1:])
        return HookProblem(
            f"the systemd unit cannot see {program}",
            Sentence(
                t"{Command(shlex.join(('sudo', 'install', str(program), moved[0])))} && "
                t"{format_replace_command(ctx, hook, moved)}"
            ),
        )
    return None


def find_missing_program(
    ctx: CLIContext, hook: HookSettings, *, has_shell_path: bool
) -> HookProblem | None:
    """Return a problem if the hook's program is not found. systemd and cron have their own PATH."""
    program, *arguments = hook.command
    found = shutil.which(program, path=build_executable_search_path())
    if found is None:
        return HookProblem(
            f"program not found: {program}", "fix the [[hook]] entry in certmesh.toml"
        )
    if has_shell_path or shutil.which(program, path=TOOL_PATH):
        return None
    return HookProblem(
        f"{program} is in your shell's PATH, but not in that of systemd or cron",
        format_replace_command(ctx, hook, (found, *arguments)),
    )


def format_unit_advice(ctx: CLIContext, hook: HookSettings) -> Wording:
    """Advise moving a privileged command into a unit that the hook starts."""
    start = ("systemctl", "start", "UNIT")
    as_unit = msgspec.structs.replace(hook, user="")
    return Sentence(
        t"put the command in a systemd unit ({GUIDE}), then: "
        t"{format_replace_command(ctx, as_unit, start)}"
    )


def format_replace_command(
    ctx: CLIContext, hook: HookSettings, command: tuple[str, ...]
) -> Wording:
    """Format the `hook add` line that gives a hook another command and keeps its options."""
    default = HookSettings(hook.name, command, get_default_hook_events(command))
    words = ["hook", "add", hook.name, "--replace"]
    if hook.event != default.event:
        words += [f"--event={event}" for event in hook.event]
    if hook.timeout != default.timeout:
        words.append(f"--timeout={format_duration_exact(hook.timeout.ms)}")
    words += [f"--retries={hook.retries}"] if hook.retries else []
    words += [f"--user={hook.user}"] if hook.user else []
    return ctx.format_command(shlex.join((*words, "--", *command)))


def _find_user_problem(
    ctx: CLIContext, settings: Settings, hook: HookSettings
) -> HookProblem | None:
    is_systemctl = polkit.is_grantable(hook.command)
    without_user = format_replace_command(ctx, msgspec.structs.replace(hook, user=""), hook.command)
    if not is_root_node(settings):
        node_user = polkit.get_hook_user_name(settings)
        if hook.user in {"", node_user}:
            return None
        hint: Wording = Sentence(
            t"if it needs no privileges: {without_user}; otherwise {format_unit_advice(ctx, hook)}"
        )
        return HookProblem(
            f"it is set to run as {hook.user}, but this node's hooks run as {node_user}",
            _format_allow_command(ctx, hook) if is_systemctl else hint,
        )
    user = hook.user or settings.node.hook_user or NodeSettings().hook_user
    if is_systemctl and choose_user_for_systemctl(settings, hook.user) != hook.user:
        return HookProblem(
            f"it runs as {user}, who may not control services", _format_allow_command(ctx, hook)
        )
    try:
        pwd.getpwnam(user)
    except KeyError:
        hint = without_user if hook.user else ctx.format_command("config unset node.hook_user")
        return HookProblem(
            f"its user {user} does not exist", Sentence(t"create that user, or: {hint}")
        )
    return None


def _format_allow_command(ctx: CLIContext, hook: HookSettings) -> Wording:
    return with_sudo(ctx.format_command(f"hook allow {shlex.quote(hook.name)}"))
