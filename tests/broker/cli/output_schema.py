"""Validates the `--json` output seen by tests against its published JSON Schema."""

import json
from functools import cache
from typing import Any

import jsonschema_rs

from contrib.generate.answers import build_json_output_schema

STREAMS = frozenset({"certmesh.audit-row/1"})
"""Schemas of streamed or exported rows, which use the wire format and are not checked here."""


def validate_json_output(line: str) -> None:
    """Raise unless a line of `--json` output matches its schema, with no extra top-level field."""
    body = json.loads(line)
    name = str(body.get("schema", ""))
    if name in STREAMS:
        return
    definition, validator = _get_schema_and_validator(
        name.removeprefix("certmesh.").removesuffix("/1")
    )
    validator.validate(body)
    unknown = set(body) - set(definition["properties"])
    assert not unknown, (
        f"{name} has fields that contrib/generate/answers.py does not declare: {sorted(unknown)}"
    )


@cache
def _get_schema_and_validator(name: str) -> tuple[dict[str, Any], jsonschema_rs.Validator]:
    parts = _get_full_output_schema()["$defs"]
    assert name in parts, f"certmesh.{name}/1 is not in contrib/generate/answers.py"
    whole = {"$ref": f"#/$defs/{name}", "$defs": parts}
    return parts[name], jsonschema_rs.validator_for(whole)


@cache
def _get_full_output_schema() -> dict[str, Any]:
    return build_json_output_schema()
