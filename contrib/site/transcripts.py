"""A Sphinx extension for transcripts, whose prompts name a machine, as in `atlas$`.

Each command gets a block, and so a copy button, of its own. One button for a whole transcript
would paste the commands of several machines into one terminal.
"""

import re
from typing import Any, ClassVar

from docutils import nodes
from pygments.lexer import RegexLexer, bygroups, using
from pygments.lexers.shell import BashLexer
from pygments.token import Generic
from sphinx.application import Sphinx

PROMPT = r"^\w*\$ "


class TranscriptLexer(RegexLexer):
    """Unlike Pygments' `console`, it knows the prompt, and takes `# hosts file` for output."""

    tokens: ClassVar[dict[str, list[Any]]] = {
        "root": [
            (rf"({PROMPT})((?:.*\\\n)*.*\n)", bygroups(Generic.Prompt, using(BashLexer))),
            (r".*\n", Generic.Output),
        ]
    }


def setup(app: Sphinx) -> None:
    app.add_lexer("transcript", TranscriptLexer)
    app.connect("doctree-read", _split_transcripts)


def _split_transcripts(_app: Sphinx, doctree: nodes.document) -> None:
    """Go by the prompt, because only the transcripts that tests run are marked `console`."""
    for block in list(doctree.findall(nodes.literal_block)):
        if not re.match(PROMPT, block.astext()):
            continue
        steps = re.split(rf"\n(?={PROMPT})", block.astext(), flags=re.MULTILINE)
        blocks = (nodes.literal_block(step, step, language="transcript") for step in steps)
        block.replace_self(nodes.container("", *blocks, classes=["transcript"]))
