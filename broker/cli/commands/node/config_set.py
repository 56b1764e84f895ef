"""`certmesh config set` and `unset`: change settings without an editor."""

import difflib
import os
import tomllib
from collections.abc import Mapping
from typing import Literal, get_args, get_origin, get_type_hints

import click

from broker.cli.context import CLIContext
from broker.cli.node.settings_change import change_settings, print_settings_change_notes
from broker.cli.node.settings_file import format_toml_value, parse_toml, read_settings_text
from broker.cli.options import CommandWithGlobalOptions, pass_session
from broker.errors import ConflictError, SettingsError
from broker.runtime import openssh
from broker.runtime.duration import Duration
from broker.runtime.settings import Settings
from broker.runtime.toml_parsing import parse_lenient_toml
from broker.wire.hostname import consists_of_dns_labels

dry_run_option = click.option("--dry-run", is_flag=True, help="Validate without changing anything.")


@click.command("set", cls=CommandWithGlobalOptions)
@click.argument("words", nargs=-1, required=True, metavar="KEY VALUE | KEY=VALUE...")
@dry_run_option
@pass_session
def set_(ctx: CLIContext, *, words: tuple[str, ...], dry_run: bool) -> None:
    """Change settings and apply them to the running node.

    KEY is SECTION.NAME, as `certmesh config show` prints it. Separate the items of a list with
    commas. Comments in certmesh.toml are kept, and an invalid value changes nothing.
    """
    values = {name: _parse_value(name, text) for name, text in _parse_key_value_arguments(words)}
    _reject_settings_managed_by_other_commands(ctx, values)
    _change_settings_and_print_result(ctx, "config-set", values, dry_run=dry_run)


@click.command(cls=CommandWithGlobalOptions)
@click.argument("keys", nargs=-1, required=True, metavar="KEY...")
@dry_run_option
@pass_session
def unset(ctx: CLIContext, *, keys: tuple[str, ...], dry_run: bool) -> None:
    """Return settings to their defaults.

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
        case _ if all("=" in word for word in words):
            return [(word.partition("=")[0].strip(), word.partition("=")[2]) for word in words]
        case _:
            raise click.UsageError("expected KEY VALUE, or one or more KEY=VALUE")


def _get_setting_type(name: str) -> object:
    """Return the type of `section.key`, or raise a usage error that suggests similar keys."""
    types = {
        f"{section}.{key}": kind
        for section, struct in get_type_hints(Settings).items()
        if section != "hook"
        for key, kind in get_type_hints(struct).items()
    }
    if name in types:
        return types[name]
    if name.partition(".")[0] == "hook":
        raise click.UsageError("to change a hook, use certmesh hook add --replace or hook remove")
    similar = [known for known in types if known.endswith(f".{name}")]
    similar = similar or difflib.get_close_matches(name, types, cutoff=0.75)
    advice = f"did you mean {' or '.join(similar)}?" if similar else "see certmesh config show"
    raise click.UsageError(f'unknown setting "{name}"; {advice}')


def _parse_value(name: str, text: str) -> object:
    """Parse a value by the setting's type, so that `log.level debug` needs no TOML quotes."""
    kind, text = _get_setting_type(name), text.strip()
    try:
        text.encode()
        literal = parse_lenient_toml(f"value = {text}")["value"]
    except UnicodeEncodeError:
        raise click.UsageError(f"the value of {name} is not valid UTF-8") from None
    except tomllib.TOMLDecodeError:
        literal = text
    if name == "node.name" and text and not consists_of_dns_labels(str(literal).lower()):
        raise click.UsageError("node.name may contain only letters, digits and hyphens")
    if get_origin(kind) is tuple:
        if isinstance(literal, list) and all(isinstance(item, str) for item in literal):
            return literal
        return [item.strip() for item in text.split(",") if item.strip()]
    if get_origin(kind) is Literal and literal not in get_args(kind):
        choices = ", ".join(filter(None, get_args(kind)))
        if text:
            raise click.UsageError(f'{name} must be one of {choices}, not "{text}"')
    if kind in (str, Duration) or str in map(type, get_args(kind)):
        return literal if isinstance(literal, str) else text
    return literal if isinstance(literal, (bool, int, float)) else text


def _reject_settings_managed_by_other_commands(
    ctx: CLIContext, values: Mapping[str, object]
) -> None:
    """Reject settings that an enrolled node can change only through a dedicated command.

    Editing the file would not change what the mesh or the ledger has already recorded.
    """
    try:
        if not ctx.paths.membership.exists():
            return
    except SettingsError:
        return  # the file is invalid, and this command may repair it
    for name, value in values.items():
        if name.startswith("policy.") and value is not None:
            reason = "only sets the policy of a new mesh"
            command = f"ca policy set {name.removeprefix('policy.')}=VALUE"
        elif name == "node.name":
            reason, command = "does not rename an enrolled node", "member rename HOST NEW_HOST"
        elif name == "node.sans" and value is not None:
            reason, command = "is read only at enrollment", "member names HOST --add NAME"
        elif name == "broker.database" and bool(value) != bool(ctx.settings.broker.database):
            reason, command = "does not move the node's data", "ledger migrate --help"
        elif name == "ssh.enabled" and not value and _node_manages_ssh_configuration(ctx):
            reason, command = "must stay on while sshd uses the revocation lists", "ssh disable"
        else:
            continue
        raise ConflictError(f"{name} {reason}", hint=ctx.format_command(command))


def _node_manages_ssh_configuration(ctx: CLIContext) -> bool:
    setup = openssh.load_ssh_setup()
    return setup is not None and setup.home == os.path.realpath(ctx.home)


def _change_settings_and_print_result(
    ctx: CLIContext, schema: str, values: Mapping[str, object], *, dry_run: bool
) -> None:
    change = change_settings(ctx, values, dry_run=dry_run)
    if ctx.json:
        result = {"file": str(ctx.settings_file), "settings": values, "changed": change.changed}
        is_applied = change.reload is not None and not dry_run
        ctx.screen.print_json(schema, result | {"applied": is_applied, "dry_run": dry_run})
        return
    prefix = "unchanged: " if not change.changed else "would change: " if dry_run else ""
    for name, value in values.items():
        state = "is not set" if value is None else f"= {format_toml_value(value)}"
        ctx.screen.line(f"{prefix}{name} {state}")
    if not dry_run or change.reload is not None:
        print_settings_change_notes(ctx, change)
