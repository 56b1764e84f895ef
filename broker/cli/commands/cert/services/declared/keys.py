"""The keys of a sites file, which are the lasting options of `cert add` and `cert guard`."""

import functools
import os
import re
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import click

from broker.cli.commands.cert.services import add, description
from broker.cli.commands.cert.services.declared import faults
from broker.cli.commands.cert.services.guard import command as guard
from broker.cli.commands.cert.services.sites import options as site_options
from broker.cli.commands.cert.services.steps.entry import Kind
from broker.cli.user_files import expand_user_path
from broker.common.deploy.backend import PIN_PREFIX
from broker.common.deploy.options import BACKEND, HTTPS_BACKEND, NOBODY, OPTIONS
from broker.common.deploy.service import ServiceDescription
from broker.common.proxy import process
from broker.common.text import TEXT_LENGTH_MAX
from broker.wire.hostname import SANS_MAX, is_dns_name, is_ip_address
from broker.wire.hosts.replacement import EVERYONE

COMMAND_KEYS = frozenset({"command", "run-as"})
"""Whoever can push to the file's repository must not be able to run anything."""
OWN_KEYS = frozenset({"allow", "backend", "name", "to"})
"""These cannot be defaults."""
LIST_LENGTH_MAX = 200
_NOT_FOR_SITES = frozenset({"restart", "use"})
_SITE_KEYS = frozenset({"backend", "backend-exposed"}) | {
    option.key for option in OPTIONS if option.needs in {BACKEND, HTTPS_BACKEND}
}
_DOMAIN = click.Option(
    ["--domain"],
    multiple=True,
    help="Give a site that has no name the name SERVICE.DOMAIN. Repeatable.",
)


@dataclass(frozen=True)
class Key:
    """A key, and the parameter that checks its values."""

    name: str
    parameter: click.Parameter
    choices: tuple[str, ...] = ()

    @property
    def is_flag(self) -> bool:
        return isinstance(self.parameter, click.Option) and self.parameter.is_flag

    @property
    def is_path(self) -> bool:
        return self.parameter.metavar in {"DIR", "FILE", "PATH"}

    @property
    def takes_numbers(self) -> bool:
        return bool(re.search("PORT|TARGET|USER", self.parameter.metavar or ""))

    def convert(self, value: Any, directory: Path) -> Any:
        """Return what click would pass for a TOML value, or None for one that unsets a default.

        Raises:
            click.UsageError: The value is invalid.
        """
        if self.is_flag:
            if not isinstance(value, bool):
                raise click.UsageError(f"write true or false without quotes, not {_show(value)}")
            return value if value or self.parameter.secondary_opts else None
        if self.name == "allow" and value == []:
            return (NOBODY,)
        if value in ("", []):
            return None
        items = value if isinstance(value, list) and self.parameter.multiple else [value]
        if len(items) > LIST_LENGTH_MAX:
            raise click.UsageError(f"a list may have at most {LIST_LENGTH_MAX} values")
        texts = tuple(self._convert_item(item, directory) for item in items)
        return self._check(texts if self.parameter.multiple else texts[0])

    def _convert_item(self, item: Any, directory: Path) -> str:
        if type(item) is int and self.takes_numbers and item.bit_length() < 64:  # noqa: PLR2004 (TOML's range)
            item = str(item)
        if not isinstance(item, str):
            raise click.UsageError(f"write {self._describe_type()}, not {_show(item)}")
        if len(item) > TEXT_LENGTH_MAX:
            raise click.UsageError(f"a value may have at most {TEXT_LENGTH_MAX} characters")
        if self.is_path and re.match(r"[A-Za-z]:/|.*\\", item):
            raise click.UsageError(f"{_show(item)} is a Windows path; give this host's, with /")
        if not item.isprintable():
            raise click.UsageError(
                f"{_show(item)} has an invisible character, or an escape such as \\n; delete it, "
                "and write paths with /"
            )
        if self.choices and item not in self.choices:
            nearest = faults.suggest(item, self.choices)
            advice = f"did you mean {nearest}?" if nearest else f"use {', '.join(self.choices)}"
            raise click.UsageError(f"{_show(item)} is unknown; {advice}")
        if self.is_path and not item.lower().startswith(PIN_PREFIX):
            return os.path.normpath(directory / expand_user_path(item))
        return item

    def _describe_type(self) -> str:
        if self.parameter.type.name == "duration":
            return 'a duration such as "30s"'
        one = "a number or text in quotes" if self.takes_numbers else "text in quotes"
        return f"{one}, or a list of those" if self.parameter.multiple else one

    def _check(self, given: Any) -> Any:
        if self.name in {"name", "domain"}:
            return _check_names(given if self.parameter.multiple else (given,))
        if self.name == "allow":
            return site_options.check_allowed(given)
        context = click.Context(add.add)
        value = self.parameter.type_cast_value(context, given)
        if self.parameter.callback:
            value = self.parameter.callback(context, self.parameter, value)
        if self.name != "for" and not self.name.startswith("from-"):
            description.set_options(ServiceDescription.start(""), {self.parameter.name: value})
        return value


def _show(value: Any) -> str:
    match value:
        case bool():
            return str(value).lower()
        case str():
            return repr(value[:80])
        case list():
            return "a list"
        case dict():
            return "a table"
        case int() | float():
            return "a number"
        case _:
            return "a date or time"


def _check_names(given: tuple[str, ...]) -> tuple[str, ...]:
    names = tuple(dict.fromkeys(description.build_change(given, (), (), share=False).names))
    if len(names) > SANS_MAX:
        raise click.UsageError(f"a certificate has at most {SANS_MAX} names")
    for name in names:
        if not (is_dns_name(name.removeprefix("*.")) or is_ip_address(name)):
            raise click.UsageError(f"{_show(name)} is not a DNS name, such as apps.home.arpa")
    return names


@functools.cache
def list_for(kind: Kind) -> dict[str, Key]:
    """Return the keys that a kind of table takes, in the order of an export."""
    command = guard.guard if kind is Kind.GUARD else add.add
    parameters = {option.opts[0].removeprefix("--"): option for option in command.params}
    excluded = {Kind.SITE: _NOT_FOR_SITES, Kind.SERVICE: _SITE_KEYS}.get(kind, frozenset())
    if kind is Kind.SITE:
        parameters["domain"] = _DOMAIN
    keys = {}
    for name in ("name", "domain", "for", *(option.key for option in OPTIONS)):
        if name in parameters and name not in excluded | COMMAND_KEYS:
            choices = getattr(parameters[name].type, "choices", ())
            if name == "for" and kind is Kind.SITE:
                choices = process.KINDS
            keys[name] = Key(name, parameters[name], tuple(choices))
    return keys


@functools.cache
def list_defaults() -> dict[str, Key]:
    merged = list_for(Kind.GUARD) | list_for(Kind.SITE) | list_for(Kind.SERVICE)
    return {name: key for name, key in merged.items() if name not in OWN_KEYS}


def explain_unknown(name: str, kind: Kind | None) -> str:
    """Say why a table does not take this key, and what to write. None stands for `[defaults]`."""
    known = list_for(kind) if kind else list_defaults()
    if name in COMMAND_KEYS | {"hook", "hooks"}:
        return (
            f"a file cannot have {name}; use reload, restart or container, or give a COMMAND once "
            "with cert edit, which the file then leaves alone"
        )
    if kind is None and name in OWN_KEYS:
        return f"{name} cannot be a default; set it in each table"
    if name in {"open", "public"}:
        return f'{name} is unknown; to admit everyone, write allow = ["{EVERYONE}"]'
    if others := [f"[{other}.NAME]" for other in Kind if name in list_for(other)]:
        return f"{name} applies only to {' and '.join(others)}; delete it, or move the service"
    if nearest := faults.suggest(name, known):
        return f"{_show(name)} is unknown; did you mean {nearest}?"
    return f"{_show(name)} is unknown; the keys are {', '.join(known)}"


def reword(error: click.UsageError) -> str:
    """Return an option's error with the keys of a file in place of the flags."""
    message = error.message.replace("; put a command at the end, after --", "")
    return re.sub(r"(?<![\w'-])--(?=[a-z])", "", message)
