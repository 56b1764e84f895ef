"""Read the project's address and security contact from `[project.urls]` in pyproject.toml.

Either may be missing, and whatever shows one must be complete without it.
"""

import re
import tomllib
from pathlib import Path
from typing import NamedTuple

PYPROJECT = Path(__file__).parents[1] / "pyproject.toml"
_HTTPS = r"https://[\w.~:/?#@&=+%-]+"
_FORMS = {
    "Source": (_HTTPS, "an https:// URL"),
    "Security": (rf"{_HTTPS}|mailto:[\w.+-]+@[\w.-]+", "an https:// URL or mailto:ADDRESS"),
}


class ProjectURLs(NamedTuple):
    """Each is empty while it is not known."""

    source: str
    security: str

    @property
    def email(self) -> str:
        """The security contact's address, or "" if the contact is not a mailbox."""
        scheme, _, address = self.security.partition(":")
        return address if scheme == "mailto" else ""


def read() -> ProjectURLs:
    """Return the URLs, or raise `ValueError` if one is malformed."""
    urls = tomllib.loads(PYPROJECT.read_text(encoding="utf-8"))["project"].get("urls", {})
    for key, (pattern, form) in _FORMS.items():
        if key in urls and not re.fullmatch(pattern, urls[key]):
            raise ValueError(f"project.urls.{key} in {PYPROJECT} is {urls[key]!r}; write {form}")
    return ProjectURLs(urls.get("Source", ""), urls.get("Security", ""))
