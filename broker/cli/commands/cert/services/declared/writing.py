"""Write tables as the text of a sites file."""

import json
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from broker.cli.commands.cert.services.declared import keys
from broker.cli.commands.cert.services.declared.records import Table
from broker.cli.commands.cert.services.steps.entry import Kind
from broker.common.text import replace_unprintable

_HEADER = "Apply this file with: sudo certmesh cert apply FILE"


def render(tables: Sequence[Table], notes: Sequence[str] = ()) -> str:
    """Return the file. What all sites have in common becomes a default."""
    sites = [_use_domains(table) for table in tables if table.kind is Kind.SITE]
    defaults = {
        key: sites[0][key]
        for key in ("domain", "network")
        if len(sites) > 1 and all(key in site and site[key] == sites[0][key] for site in sites)
    }
    blocks = ["\n".join(map(_format_comment, (_HEADER, *notes)))]
    if defaults:
        blocks.append("\n".join(("[defaults]", *_format_values(Kind.SITE, defaults))))
    for kind in Kind:
        inherited = defaults if kind is Kind.SITE else {}
        blocks += (_format_table(table, inherited) for table in tables if table.kind is kind)
    return "\n\n".join(blocks) + "\n"


def _use_domains(site: Table) -> dict[str, Any]:
    """Return a site's values, with `domain` if all its names are LABEL.DOMAIN."""
    names = site.values.get("name", ())
    prefix = f"{site.label}."
    if names and all(name.startswith(prefix) for name in names):
        return site.values | {"domain": tuple(name.removeprefix(prefix) for name in names)}
    return site.values


def _format_table(table: Table, defaults: Mapping[str, Any]) -> str:
    inherited = {"name" if key == "domain" else key for key in defaults}
    values = {key: value for key, value in table.values.items() if key not in inherited}
    label = _quote(table.label) if "." in table.label else table.label
    comments = map(_format_comment, table.notes)
    return "\n".join((f"[{table.kind}.{label}]", *comments, *_format_values(table.kind, values)))


def _format_values(kind: Kind, values: Mapping[str, Any]) -> Iterator[str]:
    for key in keys.list_for(kind):
        match values.get(key):
            case None:
                pass
            case bool(flag):
                yield f"{key} = {str(flag).lower()}"
            case str(text):
                yield f"{key} = {_quote(text)}"
            case [text] if key != "allow":
                yield f"{key} = {_quote(text)}"
            case texts:
                yield f"{key} = [{', '.join(map(_quote, texts))}]"


def _quote(text: str) -> str:
    """JSON's escapes are TOML's, except for surrogate pairs."""
    escaped = json.dumps(text, ensure_ascii=False)
    return "".join(char if char.isprintable() else f"\\U{ord(char):08x}" for char in escaped)


def _format_comment(text: str) -> str:
    return f"# {replace_unprintable(text)}"
