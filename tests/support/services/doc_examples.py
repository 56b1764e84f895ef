"""Extract code examples from the manual, and adapt them for tests."""

import re
from collections.abc import Mapping
from pathlib import Path
from types import MappingProxyType

DOCS = Path(__file__).parents[3] / "docs"
NO_REPLACEMENTS: Mapping[str, str] = MappingProxyType({})
_HOST_FILES = {
    r"(ca|crl|other-root)\.pem": "trust",
    r"(combined|fullchain|key)\.pem": "certs/web/live",
}
"""Where a node's home has the files that `cert add` would copy for a service."""
_SECTION = re.MULTILINE | re.DOTALL
_BLOCK = re.compile(r"```(\w+)\n(.*?)```", re.DOTALL)


def read_doc_code_blocks(heading: str, page: Path) -> dict[str, str]:
    """Return the code blocks under a heading, keyed by language."""
    text = page.read_text(encoding="utf-8")
    section = re.search(rf"^##+ {re.escape(heading)}\n(.*?)(?=^##+ |\Z)", text, _SECTION)
    assert section is not None, heading
    part = section[1]
    return dict(_BLOCK.findall(part))


def read_recipe_block(recipe: str, language: str) -> str:
    """Return the only code block in that language on a page of docs/recipes."""
    text = (DOCS / "recipes" / f"{recipe}.md").read_text(encoding="utf-8")
    [block] = [match[2] for match in _BLOCK.finditer(text) if match[1] == language]
    return block


def read_hook_settings() -> str:
    """Return the manual's TOML example of a hook and a probe."""
    return read_doc_code_blocks("Hooks", DOCS / "reference/renewal.md")["toml"]


def adapt_doc_example_for_test(
    block: str,
    home: Path,
    port: int,
    others: Mapping[str, str] = NO_REPLACEMENTS,
    *,
    ports: bool = True,
) -> str:
    """Replace the documented paths and port in a code block.

    The host certificate stands in for that of the service `web`, whose files have the same format.

    Args:
        block: The code block.
        home: The node's home directory, which replaces /var/lib/certmesh.
        port: The service's port, which replaces 8443.
        others: Further replacements. Each key must occur in the block.
        ports: Whether to replace the port.
    """
    for name, directory in _HOST_FILES.items():
        block = re.sub(f"/etc/ssl/certmesh/web(?=/{name})", f"/var/lib/certmesh/{directory}", block)
    replacements = {"/var/lib/certmesh": str(home), **others}
    if ports:
        replacements["8443"] = str(port)
    for old, new in replacements.items():
        assert old in block, old
        block = block.replace(old, new)
    return block
