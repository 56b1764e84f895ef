"""Sphinx configuration for `make docs`.

build.sh copies the pages to .site/pages. Warnings, including broken links, fail the build.
"""

from pathlib import Path

from pygments.lexers.special import TextLexer
from sphinx.highlighting import lexers

project = "certmesh"
author = "the certmesh authors"
copyright = author  # noqa: A001 (Sphinx requires this name)
html_title = project
html_theme = "furo"
html_show_sphinx = False
html_show_copyright = False
html_copy_source = False
html_search_scorer = str(Path(__file__).with_name("scorer.js"))
html_css_files = ["site.css"]
html_static_path = ["static"]
extensions = [
    "myst_parser",
    "sphinx.ext.githubpages",  # without its .nojekyll, GitHub Pages drops the styles
    "sphinx_copybutton",
    "contrib.site.sidebar",
    "contrib.site.transcripts",
]
myst_heading_anchors = 4
smartquotes = False  # keeps `--json` from becoming an en dash
root_doc = "index"
highlight_language = "none"

# Copy a command without its prompt, its output, or a final newline that would run it when pasted.
copybutton_prompt_text = r"\w*\$ "
copybutton_prompt_is_regexp = True
copybutton_line_continuation_character = "\\"
copybutton_copy_empty_lines = False
# A `text` block without a prompt is all output.
copybutton_selector = "div:not(.highlight-text) > div.highlight > pre"

# Pygments does not know these formats.
for name in ("caddy", "haproxy", "mosquitto", "pg_hba", "pg_ident", "postgresql"):
    lexers[name] = TextLexer()
