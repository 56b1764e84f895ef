"""Read the groups of pages from the manual's two indexes, so that the sidebar follows them."""

import re
from pathlib import Path

Groups = dict[str, list[str]]
"""The pages under each title. A page is a path from `docs`, without its extension."""

_PAGE_LINK = re.compile(r"\]\((\w[\w/-]*)\.md\)")


def read_topics(docs: Path, section: str) -> Groups:
    """Return the rows of the table under a heading of docs/README.md."""
    rows = re.findall(r"^\| (.+?) \| (.+) \|$", _read_sections(docs)[section], re.MULTILINE)
    return {topic: pages for topic, cell in rows if (pages := _PAGE_LINK.findall(cell))}


def read_recipes(docs: Path) -> Groups:
    """Return the sections of docs/recipes/README.md."""
    return {
        heading: [f"recipes/{name}" for name in _PAGE_LINK.findall(text)]
        for heading, text in _read_sections(docs / "recipes").items()
    }


def _read_sections(directory: Path) -> dict[str, str]:
    _, *sections = (directory / "README.md").read_text(encoding="utf-8").split("\n## ")
    return {heading: text for heading, _, text in (part.partition("\n") for part in sections)}
