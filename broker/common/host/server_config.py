"""Search the configuration of a web server or broker for what a sample would collide with.

This matches text instead of parsing each program's syntax. A false match is harmless: `cert add`
then prints the certificate settings instead of a whole sample.
"""

import glob
import re
from collections.abc import Iterable, Sequence
from itertools import count
from pathlib import Path
from typing import NamedTuple

from broker.common import path_checks
from broker.common.host import listeners

FILES_MAX = 2_000
FILE_BYTES_MAX = 4 << 20
OTHER_PORT = 8443
_COMMENT = re.compile(r"(?:^|(?<=[\s;]))#.*")
_INCLUDE = re.compile(
    r"""(?:^|[;{}])[ \t]*include(optional|_dir)?\s+["']?([^;"'\n]+)""", re.IGNORECASE | re.MULTILINE
)


class ConfigFile(NamedTuple):
    """A file's text without its comments."""

    path: Path
    text: str


def read(main: Path) -> list[ConfigFile]:
    """Read a configuration file and all that it includes.

    Raises:
        OSError: A file cannot be read, or there is too much to read.
    """
    files = []
    paths = [main]
    for path in paths:
        if len(paths) > FILES_MAX:
            raise OSError(f"{main} includes too much")
        files.append(read_one(path))
        for kind, argument in _INCLUDE.findall(files[-1].text):
            pattern = main.parent / argument.strip()
            if path_checks.is_dir(pattern):
                pattern /= "*.conf" if kind == "_dir" else "*"
            found = map(Path, sorted(glob.glob(str(pattern))))  # noqa: PTH207 (an absolute pattern)
            paths.extend(file for file in found if path_checks.is_file(file) and file not in paths)
    return files


def read_one(path: Path) -> ConfigFile:
    if path.stat().st_size > FILE_BYTES_MAX:
        raise OSError(f"{path} is too large")
    return ConfigFile(path, _COMMENT.sub("", path.read_text(encoding="utf-8", errors="replace")))


def locate(files: Iterable[ConfigFile], pattern: str) -> str:
    """Return the file and line of the first match, or ""."""
    for path, text in files:
        if match := re.search(pattern, text, re.IGNORECASE | re.MULTILINE):
            line = text.count("\n", 0, match.end()) + 1
            return f"{path} line {line}"
    return ""


def build_name_pattern(names: Sequence[str]) -> str:
    """Return a pattern for these names, the wildcards that cover them, and names they cover."""
    forms = []
    for name in names:
        labels = name.split(".")
        forms.append(re.escape(name).replace(r"\*", r"[\w.-]+"))
        forms += (rf"\*?\.{re.escape('.'.join(labels[i:]))}" for i in range(len(labels)))
    return rf"(?<![\w.*/@-])(?:{'|'.join(forms)})(?![\w.-])"


def find_free_port() -> int:
    return next(port for port in count(OTHER_PORT) if not listeners.list_addresses(port))
