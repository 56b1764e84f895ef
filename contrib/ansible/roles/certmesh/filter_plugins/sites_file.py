"""Read a file of sites on the control node, so that no host chooses which names it gets."""

from __future__ import annotations

import json
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any


def list_grants(path: str) -> list[dict[str, Any]]:
    """Return each service with the names that it needs from the CA.

    A faulty file has none, because `cert apply` explains its faults better.
    """
    import tomllib  # noqa: PLC0415 (the rest of the role also runs on Python 3.9)

    content = Path(path).read_bytes()
    with suppress(AttributeError, TypeError, ValueError):
        tables = tomllib.loads(content.decode(json.detect_encoding(content)))
        return [
            _describe(kind, label, keys, tables.get("defaults", {}))
            for kind in ("sites", "guards", "services")
            for label, keys in tables.get(kind, {}).items()
        ]
    return []


def _describe(
    kind: str, label: str, own: dict[str, Any], defaults: dict[str, Any]
) -> dict[str, Any]:
    keys = defaults | own
    names = _list(keys.get("name"))
    if kind == "sites" and not names:
        names = [f"{label}.{domain}" for domain in _list(keys.get("domain"))]
    if kind == "guards" or keys.get("from"):
        names = []
    return {"name": label, "names": names, "use": keys.get("use") if kind == "services" else None}


def _list(value: str | list[str] | None) -> list[str]:
    return [value] if value and isinstance(value, str) else list(value or ())


class FilterModule:
    def filters(self) -> dict[str, Callable[..., Any]]:
        return {"certmesh_grants": list_grants}
