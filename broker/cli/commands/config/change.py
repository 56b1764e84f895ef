"""`certmesh config set` and `unset`: change settings without an editor."""

import difflib
import os
from collections.abc import Mapping
from typing import get_origin

import click

from broker.cli.commands.up import start_node, stop_for_restart, wait_until_ready
from broker.cli.context import CLIContext
from broker.cli.node import reload
from broker.cli.node.settings_change import (
    SettingsChange,
    change_settings,
    print_settings_change_notes,
)
from broker.cli.node.settings_file import format_toml_value, parse_toml, read_settings_text
from broker.cli.options import CommandWithGlobalOptions, pass_session
from broker.cli.service import backup_directory
from broker.cli.terminal.usage_error import UsageError
from broker.common import path_checks
from broker.common.errors import ConflictError, SettingsError
from broker.common.host import openssh
from broker.common.sentences import Command, Sentence
from broker.common.settings import shared
from broker.common.settings.loading import get_setting_types
from broker.common.settings.notify_targets import redact_setting
from broker.common.settings.values import InvalidChoiceError, parse_new_setting
from broker.wire.hostname import consists_of_dns_labels
from broker.wire.monitoring.problems import ProblemCode

dry_run_option = click.option("--dry-run", is_flag=True, help="Validate without changing anything.")


def _complete_keys(_ctx: click.Context, _param: click.Parameter, started: str) -> list[str]:
    return [name for name in get_setting_types() if name.startswith(started)]


def _complete_assignments(ctx: click.Context, param: click.Parameter, started: str) -> list[str]:
    """Complete the first key. A later word may be a value, such as a file."""
    return [] if ctx.params["words"] else _complete_keys(ctx, param, started)


@click.command("set", cls=CommandWithGlobalOptions)
@click.argument(
    "words",
    nargs=-1,
    required=True,
    metavar="KEY VALUE | KEY=VALUE...",
    shell_complete=_complete_assignments,
)
@dry_run_option
@pass_session
def set_(ctx: CLIContext, *, words: tuple[str, ...], dry_run: bool) -> None:
    """Change settings and apply them to the running node.

    KEY is SECTION.NAME, as `certmesh config show` prints it. Separate the items of a list with
    commas or spaces. Comments in certmesh.toml are kept, and an invalid value changes nothing.
    """
    values = {name: _parse_value(name, text) for name, text in _parse_key_value_arguments(words)}
    _reject_settings_managed_by_other_commands(ctx, values)
    _change_settings_and_print_result(ctx, "config-set", values, dry_run=dry_run)
    if values.get("broker.database"):
        ctx.screen.print_note(
            "all key holders must use the same database; with a copy, there would be two primaries"
        )


@click.command(cls=CommandWithGlobalOptions)
@click.argument("keys", nargs=-1, required=True, metavar="KEY...", shell_complete=_complete_keys)
@dry_run_option
@pass_session
def unset(ctx: CLIContext, *, keys: tuple[str, ...], dry_run: bool) -> None:
    """Return settings to their defaults or shared values.

    This also removes a misspelled or invalid key that keeps the node from starting.
    """
    file = ctx.require_settings_file()
    in_file = parse_toml(read_settings_text(file), str(file))
    for name in keys:
        section, _, key = name.partition(".")
        if section == "hook" or key not in in_file.get(section, {}):
            _get_setting_type(name)
    values = dict.fromkeys(keys)
    _reject_settings_managed_by_other_commands(ctx, values)
    _change_settings_and_print_result(ctx, "config-unset", values, dry_run=dry_run)


def _parse_key_value_arguments(words: tuple[str, ...]) -> list[tuple[str, str]]:
    match words:
        case (name, value) if "=" not in name:
            return [(name, value)]
        case (name, "=", value):
            return [(name, value)]
        case (name, *items) if (
            len(items) > 1 and get_origin(get_setting_types().get(name)) is tuple
        ):
            return [(name, " ".join(items))]  # the shell splits ["a", "b"] into two words
        case _ if all("=" in word for word in words):
            return [(word.partition("=")[0].strip(), word.partition("=")[2]) for word in words]
        case _:
            raise click.UsageError("expected KEY VALUE, or one or more KEY=VALUE")


def _get_setting_type(name: str) -> object:
    """Return the type of `section.key`, or raise a usage error that suggests similar keys."""
    types = get_setting_types()
    if name in types:
        return types[name]
    if name.partition(".")[0] == "hook":
        raise UsageError(
            t"to change a hook, use {Command('certmesh hook add --replace')} or hook remove"
        )
    similar = [known for known in types if known.endswith(f".{name}")]
    similar = similar or difflib.get_close_matches(name, types, cutoff=0.75)
    advice = (
        f"did you mean {' or '.join(similar)}?"
        if similar
        else Sentence(t"see {Command('certmesh config show')}")
    )
    raise UsageError(t'unknown setting "{name}"; {advice}')


def _parse_value(name: str, text: str) -> object:
    """Parse a value by the setting's type, so that `log.level debug` needs no TOML quotes."""
    try:
        text.encode()
        value = parse_new_setting(name, _get_setting_type(name), text)
    except UnicodeEncodeError:
        raise click.UsageError(f"the value of {name} is not valid UTF-8") from None
    except InvalidChoiceError as error:
        raise click.UsageError(f"{name}: {error}") from None
    except ValueError as error:
        raise SettingsError(
            f"{name}: {error}", hint="correct the value and try again; nothing was changed"
        ) from None
    if name == "node.name" and value and not consists_of_dns_labels(str(value).lower()):
        raise click.UsageError("node.name may contain only letters, digits and hyphens")
    return value


def _reject_settings_managed_by_other_commands(
    ctx: CLIContext, values: Mapping[str, object]
) -> None:
    """Reject settings that an enrolled node can change only through a dedicated command.

    Editing the file would not change what the mesh or the ledger has already recorded.
    """
    try:
        if not path_checks.exists(ctx.paths.membership):
            return
    except SettingsError:
        return  # the file is invalid, and this command may repair it
    for name, value in values.items():
        if name.startswith("policy.") and value is not None:
            reason = "only sets the policy of a new mesh"
            command = f"ca policy set {name.removeprefix('policy.')}=VALUE"
        elif name == "node.name":
            reason = "does not rename an enrolled node"
            command = "host rename HOST NEW_HOST"
        elif name == "node.sans" and value is not None:
            reason = "is read only at enrollment"
            command = "host names HOST --add NAME"
        elif name == "broker.database" and bool(value) != bool(ctx.settings.broker.database):
            reason = "does not move the node's data"
            command = "ledger migrate --help"
        elif name == "ssh.enabled" and not value and _node_manages_ssh_configuration(ctx):
            reason = "must stay on while sshd uses the revocation lists"
            command = "ssh disable"
        else:
            continue
        raise ConflictError(f"{name} {reason}", hint=ctx.format_command(command))


def _node_manages_ssh_configuration(ctx: CLIContext) -> bool:
    setup = openssh.load_ssh_setup()
    return setup is not None and setup.home == os.path.realpath(ctx.home)


def _change_settings_and_sandbox(
    ctx: CLIContext, values: Mapping[str, object], *, dry_run: bool
) -> SettingsChange:
    """Change the settings, and let the system unit write to `backup.directory` if that is one."""
    unit = backup_directory.find_unit(ctx.home) if backup_directory.SETTING in values else None
    if unit is None:
        return change_settings(ctx, values, dry_run=dry_run)
    value = str(values[backup_directory.SETTING] or "")
    if (directory := backup_directory.resolve(ctx.home, value)) is not None:
        backup_directory.check(unit, directory)
    if dry_run:
        return change_settings(ctx, values, dry_run=True)
    if directory is not None:
        change_settings(ctx, values, dry_run=True)  # an invalid value must create no directory
        backup_directory.prepare(ctx, value, directory)
    change = change_settings(ctx, values)
    backup_directory.update_drop_in(unit, directory)
    if directory is None:
        return change
    if change.reload is not None and backup_directory.is_blocked_by_sandbox(unit, directory):
        _restart_unit(ctx)
    if backup_directory.is_on_disk_of(ctx.home, directory):
        ctx.screen.print_note(
            f"{directory} is on the same file system as the CA; if a disk belongs there, "
            "mount it and run this command again"
        )
    return change


def _restart_unit(ctx: CLIContext) -> None:
    """Apply a new sandbox, and keep the node's role."""
    locks_ca = reload.restart_would_lock_ca(ctx.create_api_client())
    if locks_ca and ctx.is_interactive:
        ctx.confirm(reload.LOCK_CONFIRMATION)
    stop_for_restart(ctx)
    start_node(ctx)
    wait_until_ready(ctx)
    if locks_ca:
        unlock = ctx.format_command("ca unlock")
        ctx.screen.warn(
            ProblemCode.CA_LOCKED,
            t"the CA is now locked; to issue certificates: {unlock}",
        )


def _change_settings_and_print_result(
    ctx: CLIContext, schema: str, values: Mapping[str, object], *, dry_run: bool
) -> None:
    change = _change_settings_and_sandbox(ctx, values, dry_run=dry_run)
    shown = {name: redact_setting(name, value, as_json=ctx.json) for name, value in values.items()}
    if ctx.json:
        result = {"file": str(ctx.settings_file), "settings": shown, "changed": change.changed}
        is_applied = change.reload is not None and not dry_run
        ctx.screen.print_json(schema, result | {"applied": is_applied, "dry_run": dry_run})
        return
    prefix = "unchanged: " if not change.changed else "would change: " if dry_run else ""
    for name, value in shown.items():
        state = "is not set" if value is None else f"= {format_toml_value(value)}"
        ctx.screen.line(f"{prefix}{name} {state}")
    if not dry_run:
        _note_shared_settings(ctx, values)
    if not dry_run or change.reload is not None:
        print_settings_change_notes(ctx, change)


def _note_shared_settings(ctx: CLIContext, values: Mapping[str, object]) -> None:
    """Say so if a key that was removed still has a value, because the key holders share one."""
    for name, keys in shared.read_file(ctx.paths.data).items():
        for key in keys.keys() & {key for key, value in values.items() if value is None}:
            command = ctx.format_command(f"config unshare {name}")
            ctx.screen.print_note(t"{key} has the mesh's value; to remove that too: {command}")
