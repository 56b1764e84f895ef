"""`certmesh config`: show, change, validate and create the settings file."""

import json
import os
from collections.abc import Iterator, Mapping
from typing import Annotated, Any, get_type_hints

import click
import msgspec

from broker.cli.commands.config.change import set_, unset
from broker.cli.commands.config.share import share, unshare
from broker.cli.context import CLIContext
from broker.cli.node import settings_file
from broker.cli.node.home import SettingValues, parse_setting_options
from broker.cli.node.reload_plan import check_listen_addresses_well_formed
from broker.cli.options import CommandGroup, pass_session
from broker.common import path_checks
from broker.common.duration import Duration, format_duration_exact
from broker.common.errors import ConflictError, SettingsError
from broker.common.runtime.files import ensure_private_directory, write_atomic
from broker.common.runtime.paths import resolve_node_paths
from broker.common.settings import shared
from broker.common.settings.loading import (
    apply_environment_overrides,
    check_address_lists,
    load_layers,
    parse_layers,
    parse_settings,
)
from broker.common.settings.notify_targets import redact_setting
from broker.common.settings.sections import HookSettings, Settings
from broker.wire.hostname import consists_of_dns_labels

setting_override_option = click.option(
    "--setting",
    "trial",
    multiple=True,
    metavar="SECTION.KEY=VALUE",
    help="Override a setting for this command only. Repeatable.",
)
DURATION_TEXT = Annotated[str, msgspec.Meta(pattern=r"^\d{1,9}(\.\d{1,3})?(ms|s|m|h|d)$")]


@click.group(cls=CommandGroup, commands=(set_, unset, share, unshare))
def config() -> None:
    """Show, change and validate settings."""


def _complete_sections(_ctx: click.Context, _param: click.Parameter, started: str) -> list[str]:
    return [name for name in Settings.__struct_fields__ if name.startswith(started)]


@config.command()
@click.argument("section", required=False, default="", shell_complete=_complete_sections)
@click.option("--origin", is_flag=True, help="Show where each value comes from.")
@setting_override_option
@pass_session
def show(ctx: CLIContext, *, section: str, origin: bool, trial: tuple[str, ...]) -> None:
    """Show the effective settings, optionally for one SECTION.

    Precedence, highest first: --setting, environment (CERTMESH_SECTION_KEY), file, the
    settings that key holders share (mesh), default. The paths of notification URLs are left out,
    because they may be secrets.
    """
    file = ctx.settings_file
    overrides = parse_setting_options(trial)
    settings = _load_effective_settings(ctx, overrides)
    if section and section not in settings.__struct_fields__:
        raise click.UsageError(f"unknown section [{section}]")
    origins = SettingOrigins(
        overrides,
        settings_file.parse_toml(settings_file.read_settings_text(file), str(file)),
        str(file),
        _list_shared_keys(ctx),
    )
    lines = [
        (name, redact_setting(name, value, as_json=ctx.json), source)
        for name, value, source in _iter_settings(settings, origins)
        if section in ("", name.split(".")[0])
    ]
    if ctx.json:
        values = {name: {"value": value, "origin": source} for name, value, source in lines}
        ctx.screen.print_json("config-show", {"file": str(file), "settings": values})
        return
    for name, value, source in lines:
        assignment = f"{name} = {settings_file.format_toml_value(value)}"
        ctx.screen.line(
            f"{origins.get_origin_category(source):<11}  {assignment}" if origin else assignment
        )


def _load_effective_settings(ctx: CLIContext, overrides: SettingValues) -> Settings:
    """Return the settings with the --setting overrides applied."""
    settings = ctx.settings
    if not overrides:
        return settings
    file = ctx.settings_file
    raw = apply_environment_overrides(
        settings_file.parse_toml(settings_file.read_settings_text(file), str(file)), os.environ
    )
    for (section, key), value in overrides.items():
        raw.setdefault(section, {})[key] = value
    parse_settings(raw, "--setting")  # so that an error names the option
    return parse_layers(raw, {}, file).settings


def _list_shared_keys(ctx: CLIContext) -> frozenset[str]:
    """Return the keys whose value in effect is the one that the key holders share."""
    layers = load_layers(ctx.settings_file)
    values = shared.read_file(ctx.paths.data)
    return frozenset(
        key
        for name, feature in shared.FEATURES.items()
        if name not in layers.rejected and not (feature.is_target and feature.keys[0] in layers.own)
        for key in values.get(name, ())
    )


class SettingOrigins(msgspec.Struct, frozen=True):
    """Determines whether a setting came from --setting, the environment, a file or a default."""

    overrides: SettingValues
    file_values: Mapping[str, Any]
    file: str
    shared_keys: frozenset[str] = frozenset()

    def get_setting_origin(self, section: str, key: str) -> str:
        """Return a value's source: `--setting`, a variable, the file path, `mesh` or `default`."""
        variable = f"CERTMESH_{section.upper()}_{key.upper()}"
        if (section, key) in self.overrides:
            return "--setting"
        if variable in os.environ:
            return variable
        if key in self.file_values.get(section, {}):
            return self.file
        return "mesh" if f"{section}.{key}" in self.shared_keys else "default"

    def get_origin_category(self, source: str) -> str:
        """Return the category of a source, for the --origin column."""
        if source == self.file:
            return "file"
        return source if source in ("default", "--setting", "mesh") else "environment"


def _iter_settings(settings: Settings, origins: SettingOrigins) -> Iterator[tuple[str, Any, str]]:
    """Yield the name, value and origin of each setting."""
    for section in msgspec.structs.fields(settings):
        content = getattr(settings, section.name)
        if not isinstance(content, msgspec.Struct):
            for index, entry in enumerate(content):
                for key, value in settings_file.iter_section_values(entry):
                    yield f"{section.name}.{index}.{key}", value, origins.file
            continue
        for key, value in settings_file.iter_section_values(content):
            yield f"{section.name}.{key}", value, origins.get_setting_origin(section.name, key)


@config.command()
@setting_override_option
@pass_session
def validate(ctx: CLIContext, *, trial: tuple[str, ...]) -> None:
    """Validate the settings file.

    If it is invalid, names the offending key and exits with status 78.
    """
    settings = _load_effective_settings(ctx, parse_setting_options(trial))
    resolve_node_paths(ctx.settings_file, settings)
    # Not checked on loading, because a node that has joined starts whatever these say.
    check_address_lists(settings, str(ctx.settings_file))
    check_listen_addresses_well_formed(settings)
    if settings.node.name and not consists_of_dns_labels(settings.node.name.lower()):
        raise SettingsError(
            f"{ctx.settings_file}: node.name {settings.node.name[:64]!r} is not a valid host name",
            hint="use letters, digits and hyphens, such as nas",
        )
    if ctx.json:
        ctx.screen.print_json("config-validate", {"file": str(ctx.settings_file), "ok": True})
    else:
        ctx.screen.line(f"ok  {ctx.settings_file}")


@config.command()
@pass_session
def path(ctx: CLIContext) -> None:
    """Print the path of the settings file."""
    if ctx.json:
        exists = path_checks.exists(ctx.settings_file)
        ctx.screen.print_json("config-path", {"file": str(ctx.settings_file), "exists": exists})
    else:
        ctx.screen.line(str(ctx.settings_file))


@config.command("init")
@click.option("--dry-run", is_flag=True, help="Print the file instead of writing it.")
@pass_session
def init_(ctx: CLIContext, *, dry_run: bool) -> None:
    """Write a commented certmesh.toml template.

    The template lists every setting with its default and description. Use it to change settings
    before running `certmesh init` or `certmesh join`.
    """
    file = ctx.settings_file
    text = settings_file.render_settings_template()
    is_unchanged = (
        path_checks.exists(file)
        and file.stat().st_size == len(text.encode())
        and file.read_bytes() == text.encode()
    )
    if path_checks.exists(file) and not is_unchanged and not dry_run:
        raise ConflictError(
            f"{file} already exists and differs from the template",
            hint=t"to print the template instead: {ctx.format_command('config init --dry-run')}",
        )
    if not dry_run:
        ensure_private_directory(file.parent)
        if not is_unchanged:
            write_atomic(file, text.encode())
    if ctx.json:
        payload = {"file": str(file), "dry_run": dry_run}
        ctx.screen.print_json("config-init", payload | ({"text": text} if dry_run else {}))
    elif dry_run:
        ctx.screen.print_multiline(text)
    elif is_unchanged:
        ctx.screen.line(f"{file} already exists and matches the template")
    else:
        ctx.screen.line(t"wrote {file}; edit it, then run {ctx.format_command('config validate')}")


@config.command()
@pass_session
def schema(ctx: CLIContext) -> None:
    """Print the JSON Schema of certmesh.toml."""
    json_schema = msgspec.json.schema(_make_toml_struct_type(Settings))
    if ctx.json:
        ctx.screen.print_json("config-schema", {"json_schema": json_schema})
    else:
        ctx.screen.print_multiline(json.dumps(json_schema, indent=2))


def _make_toml_struct_type(struct_type: type[msgspec.Struct]) -> type[msgspec.Struct]:
    """Return a copy of the struct type as it appears in TOML, where durations are strings."""
    fields: list[tuple[str, Any, Any]] = []
    hints = get_type_hints(struct_type, include_extras=True)
    for field in msgspec.structs.fields(struct_type):
        default = field.default
        if isinstance(default, msgspec.Struct):
            fields.append((field.name, _make_toml_struct_type(type(default)), msgspec.UNSET))
        elif hints[field.name] is Duration:
            fields.append((field.name, DURATION_TEXT, format_duration_exact(default)))
        elif hints[field.name] == tuple[HookSettings, ...]:
            fields.append((field.name, tuple[_make_toml_struct_type(HookSettings), ...], ()))  # type: ignore[misc]  # made at run time
        else:
            fields.append((field.name, hints[field.name], default))
    return msgspec.defstruct(
        struct_type.__name__, _convert_to_defstruct_fields(fields), forbid_unknown_fields=True
    )


def _convert_to_defstruct_fields(fields: list[tuple[str, Any, Any]]) -> list[Any]:
    """Convert the fields to `defstruct` format. A field without a default is required."""
    return [
        (name, kind) if default is msgspec.NODEFAULT else (name, kind, default)
        for name, kind, default in fields
    ]
