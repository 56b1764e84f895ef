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

CONTENTS = {
    "Get started": ("tutorial", "concepts", "comparison"),
    "Set up": ("install", "platforms", "containers", "hosts", "fleet", "clients", "moving"),
    "Services": ("services", "applications", "recipes", "proxies", "ocsp", "renewal"),
    "Devices and people": ("guests", "acme", "ssh", "login"),
    "Operate": (
        *("monitoring", "dashboard", "troubleshooting", "revoke", "recovery", "replace", "ca"),
        *("upgrade", "failover", "shared-settings", "hardware", "postgresql"),
    ),
    "Evaluate": ("security", "reliability", "performance"),
    "Reference": (
        *("reference/commands", "reference/screens", "reference/settings", "reference/files"),
        "reference/revocation",
        *("reference/states", "reference/http", "reference/rights", "reference/metrics"),
        "reference/python",
        *("reference/keys", "reference/deployment", "reference/probes", "reference/sites"),
    ),
    "Contribute": ("development", "architecture", "decisions", "CHANGELOG"),
}

# Show these formats as plain text. Mermaid diagrams render only in viewers that support them.
for name in ("mermaid", "caddy", "haproxy", "mosquitto", "pg_hba", "postgresql"):
    lexers[name] = TextLexer()


def _append_toctree(app: Sphinx, page: str, text: list[str]) -> None:
    """Append the table of contents to the index page, so that the README needs none."""
    if page != root_doc:
        return
    listed = {name for pages in CONTENTS.values() for name in pages}
    others = tuple(sorted(app.env.found_docs - listed - {root_doc}))
    for caption, pages in {**CONTENTS, "Appendices": others}.items():
        entries = "\n".join(pages)
        text[0] += f"\n\n```{{toctree}}\n:hidden:\n:caption: {caption}\n\n{entries}\n```\n"


def setup(app: Sphinx) -> None:
    app.connect("source-read", _append_toctree)
