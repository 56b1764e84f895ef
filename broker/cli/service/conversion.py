"""Keep a node's hooks and SSH setup working when it moves into the system unit.

The unit runs the node as an unprivileged user in a sandbox. Each `Converter` examines
one kind of item, changes nothing, and yields the steps that adapt it, or a `ConversionBlocker`.
A single blocker refuses the installation. The steps run as root, after the account exists and
before it owns the home.

The settings of a node that was not root may have been written by an attacker, so they never lead
to a new permission.
"""

import shutil
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path

import msgspec

from broker.cli.context import CLIContext
from broker.cli.node.privileges import ROOT, get_directory_owner
from broker.cli.node.settings_change import edit_settings
from broker.cli.node.settings_file import update_hook_table_in_toml
from broker.cli.node.system_tools import TOOL_PATH
from broker.cli.service import hook_problems, polkit
from broker.cli.service.preflight import is_world_executable
from broker.cli.service.undoable_steps import UndoableStep
from broker.cli.service.unit import ACCOUNT, SystemdUnit
from broker.cli.settings_storage import write_settings_file
from broker.common import path_checks, sentences
from broker.common.errors import ConflictError, UnavailableError
from broker.common.sentences import Sentence, Wording
from broker.common.settings.hooks import STAGES, list_hook_executables
from broker.common.settings.sections import HookSettings

UNPRIVILEGED_ADVICE = (
    f"if it also works as {ACCOUNT} in the unit's sandbox, add --unprivileged-hooks; otherwise"
)


class UnitConversion(msgspec.Struct, frozen=True):
    """A node's move into `unit`.

    Attributes:
        from_root: The node has run as root until now, so only root wrote its settings.
        unprivileged_hooks: The operator accepts that hooks lose the user that they ran as.
    """

    ctx: CLIContext
    unit: SystemdUnit
    from_root: bool
    unprivileged_hooks: bool


class ConversionBlocker(msgspec.Struct, frozen=True):
    """An item that would stop working, and what the operator can do about it."""

    item: str
    reason: str
    hint: Wording


Converter = Callable[[UnitConversion], Iterator[UndoableStep | ConversionBlocker]]


def plan(
    ctx: CLIContext, unit: SystemdUnit, converters: Sequence[Converter], *, unprivileged_hooks: bool
) -> list[UndoableStep]:
    """Return the steps that adapt the node to `unit`.

    There are none between timer and resident mode, which share the user and the sandbox.

    Raises:
        ConflictError: Some items cannot be converted. The error lists all of them.
    """
    owner = get_directory_owner(ctx.home)
    if not unit.system or owner is None or not path_checks.exists(ctx.settings_file):
        return []
    if owner.uid != ROOT and unit.installed is not None:
        return []
    move = UnitConversion(ctx, unit, owner.uid == ROOT, unprivileged_hooks)
    results = [result for convert in converters for result in convert(move)]
    if blockers := [result for result in results if isinstance(result, ConversionBlocker)]:
        raise ConflictError(
            f"{unit.name} runs the node as the user {ACCOUNT} in a sandbox, where the following "
            "would stop working; nothing was changed\n"
            + "\n".join(f"{each.item}: {each.reason}" for each in blockers),
            hint=sentences.join("\n", (Sentence(t"{each.item}: {each.hint}") for each in blockers)),
        )
    return [result for result in results if isinstance(result, UndoableStep)]


def convert_hooks(move: UnitConversion) -> Iterator[UndoableStep | ConversionBlocker]:
    """Give systemctl hooks a polkit rule, and check that the other hooks can still run."""
    for hook in move.ctx.settings.hook:
        command = strip_sudo(hook.command)
        if move.from_root and polkit.is_grantable(command):
            if hook.user or command != hook.command:
                yield _build_edit_hook_step(move.ctx, hook.name, command)
            grant = polkit.parse_grant(ACCOUNT, command)
            yield build_grant_step(move.ctx, f"hook {hook.name}", hook.name, grant)
        else:
            yield from _convert_hook_without_grant(move, hook)
    yield from _convert_hook_files(move)


def _convert_hook_without_grant(
    move: UnitConversion, hook: HookSettings
) -> Iterator[UndoableStep | ConversionBlocker]:
    ctx = move.ctx
    item = f"hook {hook.name}"
    user = hook.user or ctx.settings.node.hook_user
    loses_user = move.from_root and user not in {"", "nobody", ACCOUNT}
    if loses_user and not move.unprivileged_hooks:
        advice = Sentence(t"{UNPRIVILEGED_ADVICE} {hook_problems.format_unit_advice(ctx, hook)}")
        yield ConversionBlocker(item, f"it runs as {user}", advice)
    elif problem := find_program_problem(move, hook):
        yield ConversionBlocker(item, problem.reason, problem.hint)
    elif move.from_root and hook.user:
        yield _build_edit_hook_step(ctx, hook.name, hook.command)
    elif move.from_root:
        yield _describe_new_user(item)


def _convert_hook_files(move: UnitConversion) -> Iterator[UndoableStep | ConversionBlocker]:
    for stage in STAGES if move.from_root else ():
        for name, file in list_hook_executables(move.ctx.home, stage):
            if move.unprivileged_hooks:
                yield _describe_new_user(f"hook {name}")
                continue
            add = move.ctx.format_command("hook add NAME -- systemctl start UNIT")
            advice = Sentence(
                t"{UNPRIVILEGED_ADVICE} move {file} to /usr/local/sbin, run it from a systemd "
                t"unit ({hook_problems.GUIDE}), then: {add}"
            )
            yield ConversionBlocker(f"hook {name}", "it runs as root", advice)


def strip_sudo(command: tuple[str, ...]) -> tuple[str, ...]:
    """Return `sudo [-n] COMMAND` as `COMMAND`."""
    if Path(command[0]).name != "sudo":
        return command
    return (command[2:] if command[1:2] == ("-n",) else command[1:]) or command


def find_program_problem(
    move: UnitConversion, hook: HookSettings
) -> hook_problems.HookProblem | None:
    """Return why the unit could not start a hook's program, or None."""
    ctx = move.ctx
    program = shutil.which(hook.command[0], path=TOOL_PATH)
    problem = hook_problems.find_sandbox_problem(ctx, hook) or hook_problems.find_missing_program(
        ctx, hook, has_shell_path=False
    )
    if problem is None and move.from_root and program and not _can_account_run(ctx, Path(program)):
        hint = f"chmod o+rx {program}, and check the directories above it: namei -l {program}"
        return hook_problems.HookProblem(f"{ACCOUNT} may not run {program}", hint)
    return problem


def _can_account_run(ctx: CLIContext, program: Path) -> bool:
    return program.is_relative_to(ctx.home) or is_world_executable(program)


def _describe_new_user(item: str) -> UndoableStep:
    """Return a step that only reports the change, which the unit itself brings about."""
    return UndoableStep(f"run {item} as {ACCOUNT} from now on", lambda: None)


def _build_edit_hook_step(ctx: CLIContext, name: str, command: tuple[str, ...]) -> UndoableStep:
    original = ctx.settings_file.read_bytes()

    def edit() -> None:
        values = {"user": None, "command": list(command)}
        edit_settings(ctx, lambda text: update_hook_table_in_toml(text, name, values), reload=False)

    return UndoableStep(
        f"edit {ctx.settings_file} to run hook {name} as {ACCOUNT}",
        edit,
        lambda: write_settings_file(ctx.settings_file, original),
    )


def build_grant_step(
    ctx: CLIContext, item: str, rule: str, grant: polkit.PolkitGrant
) -> UndoableStep | ConversionBlocker:
    """Return the step that writes the polkit rule named `rule`, or a blocker without polkit."""
    try:
        polkit.require_rules_dir(grant, retry="run this command again")
    except UnavailableError as error:
        return ConversionBlocker(item, error.detail, error.marked_hint)
    file = polkit.get_rule_file_path(ctx.home, rule)
    return UndoableStep(
        f"add a polkit rule for {item}: {grant.description}",
        partial(polkit.install_polkit_rule_for_hook, ctx.home, rule, grant),
        partial(file.write_bytes, file.read_bytes())
        if path_checks.exists(file)
        else partial(file.unlink, missing_ok=True),
    )
