"""Change certmesh.toml from a command, and apply the change to the running node.

The new text is validated before it replaces the file, and the previous text is put back if the
node does not start with it. Concurrent commands take turns, so neither loses its edit.
"""

import os
from collections.abc import Callable, Mapping
from pathlib import Path

import msgspec

from broker.cli.context import CLIContext
from broker.cli.node import reload_plan, settings_file
from broker.cli.node.reload import (
    ReloadResult,
    apply_reload,
    check_reload_is_possible,
    confirm_locking_ca,
    plan_reload,
)
from broker.cli.node.supervisor import Supervisor
from broker.cli.settings_backup import back_up_settings
from broker.cli.settings_storage import write_settings_file
from broker.common import path_checks, sentences
from broker.common.errors import ConflictError, MeshError, SettingsError
from broker.common.proxy import site_records
from broker.common.runtime import locks
from broker.common.runtime.paths import resolve_node_paths
from broker.common.sentences import Sentence, Wording
from broker.common.settings import loading
from broker.common.settings.sections import Settings
from broker.wire.monitoring.problems import ProblemCode


class SettingsChange(msgspec.Struct, frozen=True):
    """The outcome of editing certmesh.toml and applying the edit to the running node.

    Attributes:
        changed: Whether the file's text differs from before.
        reload: What was restarted, or None if the node is not running.
    """

    changed: bool
    reload: ReloadResult | None


def change_settings(
    ctx: CLIContext, values: Mapping[str, object], *, dry_run: bool = False, reload: bool = True
) -> SettingsChange:
    """Set each `section.key` to its value, or remove it if that is None. See `edit_settings`.

    A value that depends on the old one must be a function of the file's `Settings`. That is called
    under the lock, because another command may have changed the file since this one read it.
    """
    for name in values:
        if (variable := f"CERTMESH_{name.replace('.', '_').upper()}") in os.environ:
            ctx.screen.warn(
                ProblemCode.SETTINGS_OVERRIDDEN,
                f"the environment variable {variable} overrides {name}",
            )

    def edit(text: str) -> str:
        resolved = {
            name: value(parse_settings_text(text, ctx.settings_file)) if callable(value) else value
            for name, value in values.items()
        }
        return set_toml_values(text, resolved)

    return edit_settings(ctx, edit, dry_run=dry_run, reload=reload)


def set_toml_values(text: str, values: Mapping[str, object]) -> str:
    """Return `text` with each `section.key` set to its value, or removed if the value is None."""
    for name, value in reversed(list(values.items())):  # each new key goes first in its section
        section, _, key = name.partition(".")
        if value is None:
            text = settings_file.remove_toml_key(text, section, key)
        else:
            text = settings_file.set_toml_key(text, section, key, value)
    return text


def edit_settings(
    ctx: CLIContext, edit: Callable[[str], str], *, dry_run: bool = False, reload: bool = True
) -> SettingsChange:
    """Replace the text of certmesh.toml with `edit(text)` and restart the programs that it affects.

    Afterward, `ctx.settings` returns the new settings. Pass `reload=False` for an edit that needs
    no restart.

    Raises:
        NoMeshError: There is no settings file.
        MeshError: The new settings are invalid or cannot be applied. The file is unchanged.
    """
    file = ctx.require_settings_file()
    with locks.lock_directory(file.parent):  # not the file, which an edit replaces
        old_text = settings_file.read_settings_text(file)
        new_text = edit(old_text)
        try:
            old_settings = _parse_with_shared_settings(old_text, file)
        except SettingsError:
            old_settings = None  # this edit may repair the file
        settings = _parse_new_settings(new_text, file, was_valid=old_settings is not None)
        reload_plan.check_listen_addresses_well_formed(settings)
        if old_settings is not None:
            _check_data_and_socket_paths_stay_valid(ctx, old_settings, settings)
        supervisor = Supervisor(resolve_node_paths(file, settings))
        supervisor.resume_if_suspended()
        is_running = reload and supervisor.list_programs() is not None
        if is_running:
            reload_plan.check_listen_addresses_bindable(settings, old_settings)
        settings = _parse_with_shared_settings(new_text, file)
        plan = _plan_reload_for_new_settings(ctx, settings, supervisor) if is_running else None
        if dry_run:
            return SettingsChange(new_text != old_text, plan)
        if plan is not None and not confirm_locking_ca(ctx, plan):
            raise ConflictError("canceled; nothing was changed")
        if old_settings is not None:
            _confirm_lockout(ctx, old_settings.listen.check, settings.listen.check)
        if new_text != old_text:
            _write_settings(ctx, new_text)
        if plan is None:
            return SettingsChange(new_text != old_text, None)
        try:
            result = apply_reload(ctx, supervisor, plan)
        except MeshError as error:
            if old_settings is None or new_text == old_text:
                raise
            raise _restore_settings(ctx, supervisor, old_text, error) from None
        back_up_settings(file)
        return SettingsChange(new_text != old_text, result)


def _confirm_lockout(ctx: CLIContext, before: str, after: str) -> None:
    """Ask before the check leaves the address at which the sites with `--allow` ask it."""
    if not before or after == before:
        return
    sites = site_records.list_live(ctx.home)
    if labels := [one.label for one in sites if one.check and not one.reaches_check(after)]:
        repair = sentences.join(
            " and ", (ctx.format_command(f"cert edit {label}") for label in labels)
        )
        ctx.screen.warn(
            ProblemCode.CHECK_DISABLED,
            t"without the check at {before}, nobody can open {', '.join(labels)}; to admit people "
            t"again afterward, run as root: {repair}",
        )
        ctx.confirm("Lock everyone out?")


def print_settings_change_notes(ctx: CLIContext, change: SettingsChange) -> None:
    """Tell the user if the change is not in effect yet, or if it locked the CA."""
    if change.reload is None:
        if change.changed and path_checks.exists(ctx.paths.timer):
            ctx.screen.print_note(t"this takes effect at the next {ctx.format_command('sync')}")
        elif change.changed:
            ctx.screen.print_note(
                t"the node is not running; this takes effect at: {ctx.format_command('up')}"
            )
    elif change.reload.locks_ca:
        state = "would be locked" if change.reload.dry_run else "is now locked"
        ctx.screen.warn(
            ProblemCode.CA_LOCKED,
            t"the CA {state}; to issue certificates: {ctx.format_command('ca unlock')}",
        )


def parse_settings_text(text: str, file: Path) -> Settings:
    """Return the node's own settings from `text`, or raise `SettingsError`."""
    return loading.parse_with_environment(
        settings_file.parse_toml(text, str(file)), os.environ, str(file)
    )


def _parse_with_shared_settings(text: str, file: Path) -> Settings:
    return loading.parse_layers(
        settings_file.parse_toml(text, str(file)), os.environ, file
    ).settings


def _parse_new_settings(text: str, file: Path, *, was_valid: bool) -> Settings:
    try:
        # Check the file alone too, since an environment variable can hide an invalid value.
        loading.parse_settings(settings_file.parse_toml(text, str(file)), str(file))
    except SettingsError as error:
        advice = "correct the value" if was_valid else f"correct every error in {file} at once"
        raise SettingsError(
            error.cause or error.detail,
            hint=f"{advice} and try again; nothing was changed",
        ) from None
    return parse_settings_text(text, file)


def _check_data_and_socket_paths_stay_valid(ctx: CLIContext, old: Settings, new: Settings) -> None:
    """Refuse a change after which commands would no longer find the node's data or sockets."""
    before, after = (resolve_node_paths(ctx.settings_file, each) for each in (old, new))
    sockets_move = (before.run, before.api_socket) != (after.run, after.api_socket)
    is_moving = sockets_move or before.data != after.data
    if is_moving and Supervisor(before).list_programs() is not None:
        raise ConflictError(
            "this setting cannot change while the node is running",
            hint=t"stop it first: {ctx.format_command('down')}",
        )
    if path_checks.exists(before.membership) and not path_checks.exists(after.membership):
        raise ConflictError(
            f"the node's data is in {before.data}, not in {after.data}",
            hint=f"copy the contents of {before.data} there first",
        )


def _plan_reload_for_new_settings(
    ctx: CLIContext, settings: Settings, supervisor: Supervisor
) -> ReloadResult:
    """Plan the reload as if the file already held `settings`."""
    ctx.settings = settings
    try:
        check_reload_is_possible(ctx, supervisor)
        return plan_reload(ctx, supervisor)
    finally:
        ctx.invalidate_settings()


def _write_settings(ctx: CLIContext, text: str) -> None:
    # `up` treats an empty file as damage from a power failure.
    write_settings_file(ctx.settings_file, (text or "\n").encode())
    ctx.invalidate_settings()


def _restore_settings(
    ctx: CLIContext, supervisor: Supervisor, old_text: str, error: MeshError
) -> SettingsError:
    """Go back to `old_text` after a failed reload, and return the error to report."""
    ctx.screen.print_note("restoring the previous settings")
    _write_settings(ctx, old_text)
    try:
        supervisor.restart_failed_programs()
        apply_reload(ctx, supervisor, plan_reload(ctx, supervisor))
    except MeshError:
        hint: Wording = Sentence(
            t"the previous settings are back in the file; run {ctx.format_command('restart')}"
        )
    else:
        hint = "the previous settings are back in effect; correct the value and try again"
    return SettingsError(error.detail, hint=hint)
