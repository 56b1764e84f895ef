"""Generate docs/schemas/sites.json, with which an editor checks the file of `cert apply`."""

import json
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from broker.cli.commands.cert.services.declared import keys, reading
from broker.cli.commands.cert.services.steps.entry import Kind
from broker.wire.certificates.deployments import DEPLOYMENTS_MAX
from broker.wire.hostname import LABEL

FILE = Path(__file__).parents[2] / "docs" / "schemas" / "sites.json"
_HELP = {
    "name": "The names that clients use.",
    "allow": "Who may open the site when its list is new: people, host:NAME or device:NAME. "
    '[] is nobody yet, and ["everyone"] is a site without a list.',
}
"""For the keys that mean more than their options."""


def render() -> str:
    tables = {
        kind.value: {
            "type": "object",
            "maxProperties": DEPLOYMENTS_MAX,
            "propertyNames": {"pattern": rf"^{LABEL}(?:\.{LABEL})*$"},
            "additionalProperties": _describe_table(keys.list_for(kind))
            | {"required": list(reading.REQUIRED_KEYS[kind])},
        }
        for kind in Kind
    }
    schema = {
        "$schema": "http://json-schema.org/draft-07/schema#",  # what TOML editors support
        "title": "The file of certmesh cert apply",
        "type": "object",
        "properties": {reading.DEFAULTS: _describe_table(keys.list_defaults())} | tables,
        "additionalProperties": False,
    }
    return json.dumps(schema, indent=1) + "\n"


def _describe_table(known: Mapping[str, keys.Key]) -> dict[str, Any]:
    properties = {name: _describe_key(key) for name, key in known.items()}
    return {"type": "object", "properties": properties, "additionalProperties": False}


def _describe_key(key: keys.Key) -> dict[str, Any]:
    value: dict[str, Any] = {"type": ["string", "integer"] if key.takes_numbers else "string"}
    if key.is_flag:
        value = {"type": "boolean"}
    elif key.choices:
        value = {"enum": [*key.choices, ""]}
    if key.parameter.multiple:
        value = {"anyOf": [value, {"type": "array", "items": value}]}
    text = _HELP.get(key.name) or getattr(key.parameter, "help", "")
    return {"description": re.sub(r"--(?=[a-z])| Repeatable\.", "", text)} | value


if __name__ == "__main__":
    FILE.write_text(render())
