"""Read a node's settings from its TOML file and the environment.

`CERTMESH_<SECTION>_<KEY>` environment variables override the file, which overrides the settings
that key holders share (see `shared`) and the defaults. An unknown key is an error that gives the
key's path, and the process exits with status 78.
"""

import errno
import functools
import os
import re
import tomllib
from collections.abc import Mapping
from operator import attrgetter
from pathlib import Path
from typing import Any, get_type_hints

import msgspec

from broker.common import rehearsal
from broker.common.duration import Duration
from broker.common.errors import SettingsError
from broker.common.sentences import Command, Sentence, Wording
from broker.common.settings import shared, validation
from broker.common.settings.hooks import fill_in_default_hook_events
from broker.common.settings.sections import (
    BackupSettings,
    Discovery,
    ListenSettings,
    NotifySettings,
    Settings,
)
from broker.common.settings.toml_parsing import InvalidTOMLError, parse_lenient_toml, read_toml_text
from broker.common.settings.values import ADDRESS_LISTS, iter_unusable_items, parse_setting_text


class SettingsLayers(msgspec.Struct, frozen=True):
    """A node's settings, and where those that can be shared come from.

    Attributes:
        unshared: The settings as they would be without the shared ones.
        own: The values that the file or the environment sets, for keys that can be shared.
        rejected: By shared feature, why it cannot be combined with the node's own settings.
    """

    settings: Settings
    unshared: Settings
    own: shared.Values
    rejected: dict[str, str]


def load_settings(path: Path, environ: Mapping[str, str] | None = None) -> Settings:
    """Return the settings in effect. Raises like `load_layers`."""
    return load_layers(path, environ).settings


def load_layers(path: Path, environ: Mapping[str, str] | None = None) -> SettingsLayers:
    """Load the settings file, with environment overrides and the shared settings.

    Raises:
        SettingsError: The file is missing, unreadable or invalid. The detail names the file and
            key.
    """
    try:
        raw = parse_lenient_toml(read_toml_text(path))
    except OSError as error:
        raise SettingsError(
            f"cannot read {path}: {error.strerror}",
            hint="replace the file, or pass the correct --home"
            if error.errno == errno.EFBIG
            else (
                t"run `{Command('certmesh init')}` or `{Command('certmesh join')}` first, or pass "
                t"the correct --home"
            ),
        ) from None
    except InvalidTOMLError as error:
        raise SettingsError(f"{path}: {error}", hint="fix the syntax error in the file") from None
    return parse_layers(raw, environ or os.environ, path)


def parse_layers(raw: dict[str, Any], environ: Mapping[str, str], path: Path) -> SettingsLayers:
    """Like `load_layers`, given the parsed file. Shared settings never make a node's invalid."""
    settings = unshared = parse_with_environment(raw, environ, str(path))
    if rehearsal.is_marked(path.parent):
        settings = _restrict_for_rehearsal(settings)
        return SettingsLayers(settings, settings, {}, {})
    merged = apply_environment_overrides(raw, environ)
    own = shared.find_own_values(merged)
    rejected = {}
    values = shared.read_file(Path(settings.node.data_dir or path.parent))
    for name, feature in shared.FEATURES.items():
        if name not in values:
            continue
        try:
            candidate = shared.merge(merged, settings.listen, feature, values[name])
            settings = parse_settings(candidate, name)
            merged = candidate
        except SettingsError as error:
            rejected[name] = error.detail
        except ValueError as error:
            rejected[name] = str(error)
    return SettingsLayers(settings, unshared, own, rejected)


def _restrict_for_rehearsal(settings: Settings) -> Settings:
    """Keep only the settings that say where and as whom the node runs."""
    return Settings(
        node=settings.node,
        users=settings.users,
        log=settings.log,
        listen=ListenSettings(enroll="", mesh="", metrics=""),
        discovery=Discovery(mdns=False),
        backup=BackupSettings(every=Duration.parse("0s")),
    )


def parse_with_environment(
    raw: dict[str, Any], environ: Mapping[str, str], source: str
) -> Settings:
    """Validate parsed TOML with the environment's overrides. An error names its own source."""
    merged = apply_environment_overrides(raw, environ)
    try:
        return parse_settings(merged, source)
    except SettingsError as error:
        variables = sorted(environ.keys() & _map_variables_to_settings().keys())
        for variable in variables:
            others = {name: environ[name] for name in variables if name != variable}
            if _find_error(apply_environment_overrides(raw, others), source) != error.detail:
                raise _build_variable_error(variable, error.cause) from None
        raise


def _find_error(raw: Mapping[str, Any], source: str) -> str:
    try:
        parse_settings(raw, source)
    except SettingsError as error:
        return error.detail
    return ""


def _build_variable_error(variable: str, reason: object) -> SettingsError:
    return SettingsError(
        f"environment variable {variable}: {reason}",
        hint=f"correct or unset {variable}; it overrides certmesh.toml",
    )


def parse_lent_targets(values: Mapping[str, Any]) -> NotifySettings:
    """Validate the `[notify]` keys that a reporter was lent, without those of a newer release."""
    known = {key: values[key] for key in NotifySettings.__struct_fields__ if key in values}
    if "on" in known:
        known["on"] = [event for event in NotifySettings().on if event in known["on"]]
    return parse_settings({"notify": msgspec.to_builtins(known)}, "lent targets").notify


def parse_settings(raw: Mapping[str, Any], source: str) -> Settings:
    """Validate parsed TOML as settings. `source` names the file in error messages.

    Raises:
        SettingsError: A key is unknown or a value is invalid.
    """
    if "hook" in raw:
        raw = {**raw, "hook": fill_in_default_hook_events(raw["hook"])}
    try:
        return msgspec.convert(raw, Settings, strict=True, dec_hook=_decode_duration)
    except (msgspec.ValidationError, ValueError) as error:
        reason = str(error)
        if error.__cause__ and (found := re.fullmatch(r"(.*) - at `\$\.(\w+)`", reason)):
            reason = f"in [{found[2]}], {found[1]}"  # from the section's own check
        raise SettingsError.in_source(source, reason, hint=_suggest_fix(str(error))) from None


def _suggest_fix(error: str) -> Wording:
    """Return the hint for a validation error. `config set` cannot repair an unknown name."""
    unknown = re.search(r"unknown field `(?:([\w-]+)` - at `\$\.(\w+)`$)?", error)
    if unknown is None:
        return Sentence(
            t"correct that key with {Command('certmesh config set')}, or remove it with config "
            t"unset"
        )
    key, section = unknown.groups()
    if section is None:
        return "correct or remove that name in the file"
    return Sentence(
        t"correct its spelling in the file, or run: "
        t"{Command(f'certmesh config unset {section}.{key}')}"
    )


def _decode_duration(kind: type, value: object) -> object:
    if kind is Duration and isinstance(value, str):
        return Duration.parse(value)
    raise ValueError(f"expected {kind.__name__}, got {value!r}")


def apply_environment_overrides(raw: dict[str, Any], environ: Mapping[str, str]) -> dict[str, Any]:
    """Apply environment overrides such as `CERTMESH_LOG_LEVEL=debug` to the parsed file.

    Raises:
        SettingsError: A variable's text is not a value of the setting's type.
    """
    merged = {key: dict(value) if isinstance(value, dict) else value for key, value in raw.items()}
    for variable, name in _map_variables_to_settings().items():
        section, _, key = name.partition(".")
        # Leave a value that is not a table unchanged, for validation to report.
        if variable in environ and isinstance(merged.setdefault(section, {}), dict):
            try:
                value = parse_setting_text(name, get_setting_types()[name], environ[variable])
            except ValueError as error:
                raise _build_variable_error(variable, error) from None
            merged[section][key] = value
    return merged


@functools.cache
def get_setting_types() -> Mapping[str, object]:
    """Return the type of each `section.key`, except hooks. Cached: it takes about 1 ms."""
    return {
        f"{section}.{key}": field
        for section, kind in get_type_hints(Settings).items()
        if isinstance(kind, type) and issubclass(kind, validation.SettingsSection)
        for key, field in get_type_hints(kind).items()
    }


@functools.cache
def _map_variables_to_settings() -> Mapping[str, str]:
    return {f"CERTMESH_{name.replace('.', '_').upper()}": name for name in get_setting_types()}


def check_address_lists(settings: Settings, source: str) -> None:
    """Raise `SettingsError` for an unusable address, which does not prevent loading the file."""
    for name in ADDRESS_LISTS:
        for problem in iter_unusable_items(name, attrgetter(name)(settings)):
            raise SettingsError(
                f"{source}: {name}: {problem}",
                hint=Command(f"certmesh config set {name} ADDRESS,..."),
            )


def names_database(text: str) -> bool:
    """Return whether a settings file, such as the one in a backup, sets `broker.database`."""
    try:
        section = tomllib.loads(text).get("broker")
    except tomllib.TOMLDecodeError:
        return False
    return isinstance(section, dict) and bool(section.get("database"))
