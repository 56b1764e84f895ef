"""A Sphinx extension that groups the sidebar as the manual's indexes do.

The guides are always listed. Other groups fold away, for which Furo needs a parent page.
"""

from collections.abc import Iterable
from pathlib import Path

from sphinx.application import Sphinx

from contrib.site import contents


def setup(app: Sphinx) -> None:
    app.connect("builder-inited", _write_toctrees)


def _write_toctrees(app: Sphinx) -> None:
    """Add to the copy of the pages, so that the Markdown sources need no Sphinx directives."""
    docs = Path(app.srcdir)
    captions = {
        "Overview": ["README", "CHANGELOG"],
        **contents.read_topics(docs, "Guides"),
        "Recipes": ["recipes/README", *_write_parents(docs, contents.read_recipes(docs))],
        "Reference": _write_parents(docs, contents.read_topics(docs, "Reference")),
        "Contributing": _write_parents(docs, contents.read_topics(docs, "Contributing")),
    }
    with (docs / "index.md").open("a", encoding="utf-8") as index:
        for caption, pages in captions.items():
            index.write(_render_toctree(pages, f":hidden:\n:caption: {caption}"))


def _write_parents(docs: Path, groups: contents.Groups) -> list[str]:
    """Write a page that lists each group, beside its pages, and return their names."""
    parents = []
    for title, pages in groups.items():
        parent = Path(pages[0]).with_name(f"topic-{title.lower().replace(' ', '-')}")
        toctree = _render_toctree(pages, ":maxdepth: 1")
        text = f"---\nnosearch: true\n---\n# {title}\n{toctree}"
        (docs / f"{parent}.md").write_text(text, encoding="utf-8")
        parents.append(str(parent))
    return parents


def _render_toctree(pages: Iterable[str], options: str) -> str:
    entries = "\n".join(f"/{page}" for page in pages)
    return f"\n```{{toctree}}\n{options}\n\n{entries}\n```\n"
