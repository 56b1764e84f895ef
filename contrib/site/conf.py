"""Sphinx configuration for `make docs`.

build.sh copies the pages to .site/pages. Warnings, including broken links, fail the build.
"""

from pygments.lexers.special import TextLexer
from sphinx.application import Sphinx
from sphinx.highlighting import lexers

project = "certmesh"
author = "the certmesh authors"
copyright = author  # noqa: A001 (Sphinx requires this name)
html_title = project
html_theme = "furo"
html_show_sphinx = False
html_show_copyright = False
html_copy_source = False
html_css_files = ["site.css"]
html_static_path = ["static"]
extensions = ["myst_parser"]
myst_heading_anchors = 4
smartquotes = False  # keeps `--json` from becoming an en dash
root_doc = "index"

GUIDES = {
    "Get started": ("tutorial", "tutorial-failover", "concepts", "security", "alternatives"),
    "Set up": ("install", "names", "trust", "hosts", "standbys"),
    "Issue certificates": ("services", "devices", "client-certificates", "ssh", "sign-in"),
    "Operate": ("monitor", "troubleshooting", "revoke", "recover", "ca", "upgrade"),
}
CONTENTS = {
    "Overview": ("README", "CHANGELOG"),
    **{caption: tuple(f"guides/{name}" for name in names) for caption, names in GUIDES.items()},
    "Recipes": ("recipes/*",),
    "Reference": ("reference/*",),
    "Contributing": ("contributing/*",),
}

# Show these formats as plain text. Mermaid diagrams render only in viewers that support them.
for name in ("mermaid", "caddy", "haproxy", "mosquitto", "pg_hba", "postgresql"):
    lexers[name] = TextLexer()


def _append_toctree(_app: Sphinx, page: str, text: list[str]) -> None:
    """Append the table of contents to the index page, so that the README needs none."""
    if page != root_doc:
        return
    for caption, pages in CONTENTS.items():
        entries = "\n".join(pages)
        text[0] += f"\n\n```{{toctree}}\n:hidden:\n:glob:\n:caption: {caption}\n\n{entries}\n```\n"


def setup(app: Sphinx) -> None:
    app.connect("source-read", _append_toctree)
