"""Keep a node's service certificates deployed when it moves into the system unit."""

import shutil
from collections.abc import Generator, Iterator
from functools import partial
from pathlib import Path

from msgspec.structs import replace

from broker.cli.node.confirm_mesh_destruction import load_own_membership
from broker.cli.service import conversion, polkit
from broker.cli.service.conversion import ConversionBlocker, UnitConversion
from broker.cli.service.root_helper import RootHelper
from broker.cli.service.undoable_steps import UndoableStep
from broker.cli.service.unit import ACCOUNT
from broker.common import path_checks
from broker.common.deploy.messages import Destination
from broker.common.deploy.service import (
    SOURCE_KEYS_DIR,
    SavedService,
    ServiceDescription,
    read_saved,
    read_status,
)
from broker.common.host import service_files
from broker.common.runtime.files import write_atomic_keep_group_read
from broker.common.sentences import Sentence, Wording, with_sudo
from broker.common.settings.sections import HookSettings


def convert_services(move: UnitConversion) -> Iterator[UndoableStep | ConversionBlocker]:
    """Hand the copies to the root helper, and treat each COMMAND like a hook."""
    ctx = move.ctx
    helper = RootHelper(move.unit)
    if not path_checks.exists(ctx.paths.membership):
        return
    directory = service_files.find_directory(ctx.paths, load_own_membership(ctx).host)
    destinations: dict[str, Destination] = {}
    for file in sorted(directory.glob("*.json")):
        original = read_saved(directory, file.stem)
        if original is None or read_status(directory, file.stem).is_withdrawn:
            continue  # it does not work now either, and `cert list` says so
        config = original.config
        if move.from_root and (config.place or config.destination.has_reload):
            destinations[config.label] = replace(config.destination, user=config.user or "root")
            config = replace(config, helper=helper.socket)
            if path_checks.is_dir(keys := directory / config.label / SOURCE_KEYS_DIR):
                # The node's new user must not get them, and the helper reads the source again.
                yield UndoableStep(f"delete {keys}", partial(shutil.rmtree, keys))
        elif blocker := _find_place_blocker(move, config):
            yield blocker
        config = yield from _convert_command(move, config)
        if config != original.config:
            yield _build_edit_step(file, original, SavedService(config, original.request))
    if destinations:
        yield from helper.build_install_steps(ACCOUNT, destinations)


def _find_place_blocker(
    move: UnitConversion, config: ServiceDescription
) -> ConversionBlocker | None:
    is_inside = Path(config.place).is_relative_to(move.ctx.home) and not config.source
    if not config.place or config.helper or is_inside:
        return None
    show = move.ctx.format_command(f"cert show {config.label}")
    hint = Sentence(t"start the node, and run with sudo the line that this prints: {show}")
    return ConversionBlocker(
        f"service {config.label}", f"the unit may not write to {config.place}", hint
    )


def _convert_command(
    move: UnitConversion, config: ServiceDescription
) -> Generator[UndoableStep | ConversionBlocker, None, ServiceDescription]:
    """Yield the grant that the COMMAND needs, or its blocker. Return the new configuration."""
    command = conversion.strip_sudo(config.command) if config.command else ()
    if command and move.from_root and polkit.is_grantable(command):
        config = replace(config, command=command, run_as="")
        grant = polkit.parse_grant(ACCOUNT, command)
        yield conversion.build_grant_step(move.ctx, f"service {config.label}", config.label, grant)
    elif command and (blocker := _find_command_blocker(move, config)):
        yield blocker
    elif move.from_root:
        config = replace(config, run_as="")
    return config


def _find_command_blocker(
    move: UnitConversion, config: ServiceDescription
) -> ConversionBlocker | None:
    ctx = move.ctx
    item = f"service {config.label}"
    user = config.run_as or ctx.settings.node.hook_user
    edit = ctx.format_command(f"cert edit {config.label}")
    reload = Sentence(t"run {with_sudo(edit)} --unset command --reload UNIT")
    hook = HookSettings(config.label, config.command)
    if move.from_root and user not in {"", "nobody", ACCOUNT} and not move.unprivileged_hooks:
        hint: Wording = Sentence(t"{conversion.UNPRIVILEGED_ADVICE} {reload}")
        return ConversionBlocker(item, f"its command runs as {user}", hint)
    if problem := conversion.find_program_problem(move, hook):
        hint = Sentence(
            t"{reload}, or give a program that all may run: {edit} -- /usr/local/bin/PROGRAM"
        )
        return ConversionBlocker(item, problem.reason, hint)
    return None


def _build_edit_step(file: Path, original: SavedService, changed: SavedService) -> UndoableStep:
    return UndoableStep(
        f"edit {file} for the user {ACCOUNT}",
        lambda: write_atomic_keep_group_read(file, changed.encode()),
        lambda: write_atomic_keep_group_read(file, original.encode()),
    )
