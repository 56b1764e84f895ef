"""Copy the manual into a package, without the pages that need a checkout."""

import os
import re
import shutil
from functools import partial
from pathlib import Path

from contrib.generate import full_reference
from contrib.packages.targets import CHECKOUT

DOCS = CHECKOUT / "docs"
_RELATIVE_LINK = re.compile(r"\[(?P<text>[^\[\]]+)]\((?P<file>[\w./-]+)(#[^)\s]*)?\)")


def copy(destination: Path) -> None:
    """A link to a file that stays behind becomes that file's name in the source."""
    shutil.copytree(DOCS, destination, ignore=shutil.ignore_patterns("contributing"))
    full_reference.fill_in(destination, transcripts={})
    for page in destination.rglob("*.md"):
        rewrite = partial(_rewrite_link, destination, page.parent.relative_to(destination))
        text = _RELATIVE_LINK.sub(rewrite, page.read_text(encoding="utf-8"))
        page.write_text(text, encoding="utf-8")


def _rewrite_link(manual: Path, directory: Path, link: re.Match[str]) -> str:
    if (manual / directory / link["file"]).exists():
        return link[0]
    source = os.path.relpath(DOCS / directory / link["file"], CHECKOUT)
    return f"{link['text']} (`{source}` in the source)"
