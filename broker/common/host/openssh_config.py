"""Read sshd_config or ssh_config and the files that it includes, as OpenSSH does.

`sshd -T` cannot replace this. It needs root, and it shows neither `Match` blocks, nor the values
that an earlier one hides, nor the file that a value comes from.
"""

import fnmatch
import re
import shlex
from collections.abc import Mapping
from pathlib import Path

import msgspec

from broker.common import path_checks
from broker.common.host import openssh

INCLUDE_DEPTH_MAX = 16
FILES_MAX = 1_000
ALWAYS = frozenset({"match all", "host *"})
_LINE = re.compile(r'\s*"?(\w+)"?[\s=]+(.*?)\s*')
_WILDCARD = re.compile(r"[*?[]")


class Directive(msgspec.Struct, frozen=True):
    """One setting.

    Attributes:
        keyword: In lowercase.
        value: The rest of the line, as written.
        blocks: The `Match` and `Host` lines that it is subject to, one for each level of `Include`,
            outermost first. An entry is empty outside a block.
    """

    keyword: str
    value: str
    file: Path
    line: int
    blocks: tuple[str, ...]

    @property
    def arguments(self) -> list[str]:
        return _split(self.value)

    @property
    def location(self) -> str:
        return f"{self.file} line {self.line}" if self.line else str(self.file)

    @property
    def is_conditional(self) -> bool:
        """Whether it applies only to some connections."""
        return not all(map(matches_always, self.blocks))


class Config(msgspec.Struct, frozen=True):
    """A configuration in the order in which OpenSSH reads it.

    Attributes:
        paths: The files and directories whose change would change the configuration.
        unreadable: Those among them that this user may not read.
    """

    directives: list[Directive] = []
    paths: list[Path] = []
    unreadable: list[Path] = []

    def find(self, keyword: str) -> list[Directive]:
        return [entry for entry in self.directives if entry.keyword == keyword.lower()]

    def find_default(self, keyword: str) -> Directive | None:
        """Return the setting that applies outside `Match` blocks. The first one wins."""
        return next((entry for entry in self.find(keyword) if not entry.is_conditional), None)


def matches_always(block: str) -> bool:
    return not block or " ".join(_split(block)).lower() in ALWAYS


def read(file: Path, planned: Mapping[Path, str] | None = None) -> Config:
    """Read a configuration, as if the files in `planned` already had the given contents."""
    config = Config()
    _read_file(config, file, (), planned or {})
    return config


def get_change_time_ns(path: Path | str) -> int | None:
    """Return when a path last changed, 0 if it does not exist, or None if that is hidden.

    Unlike the modification time, this cannot be preserved by a tool that replaces the file.
    """
    try:
        return Path(path).stat().st_ctime_ns
    except FileNotFoundError:
        return 0
    except OSError:
        return None


def _read_file(
    config: Config, file: Path, outer: tuple[str, ...], planned: Mapping[Path, str]
) -> None:
    config.paths.append(file)
    text = planned[file] if file in planned else _read_text(file)
    if text is None or len(outer) > INCLUDE_DEPTH_MAX or len(config.paths) > FILES_MAX:
        config.unreadable.append(file)
        return
    block = ""
    for number, line in enumerate(text.split("\n"), start=1):
        if (match := _LINE.fullmatch(line)) is None:
            continue
        keyword = match[1].lower()
        value = match[2]
        if keyword in {"match", "host"}:
            block = f"{match[1]} {value}"
        elif keyword == "include":
            for pattern in _split(value):
                for included in _expand(config, openssh.SSH_DIR / pattern, planned):
                    _read_file(config, included, (*outer, block), planned)
        else:
            config.directives.append(Directive(keyword, value, file, number, (*outer, block)))


def _read_text(file: Path) -> str | None:
    if content := openssh.read_file(file):
        return content.decode(errors="replace") if len(content) < openssh.FILE_BYTES_MAX else None
    try:
        return None if path_checks.is_file(file) and file.stat().st_size else ""
    except OSError:
        return None


def _expand(config: Config, pattern: Path, planned: Mapping[Path, str]) -> list[Path]:
    """Return the files of an `Include` pattern, and record the directories that were searched."""
    found = [Path()]
    for part in pattern.parts:
        if _WILDCARD.search(part):
            found = [
                directory / name
                for directory in found
                for name in fnmatch.filter(_list_directory(config, directory, planned), part)
                if part.startswith(".") or not name.startswith(".")
            ]
        else:
            found = [directory / part for directory in found]
    return sorted(found, key=str)


def _list_directory(config: Config, directory: Path, planned: Mapping[Path, str]) -> set[str]:
    config.paths.append(directory)
    names = {file.name for file in planned if file.parent == directory}
    try:
        names.update(entry.name for entry in directory.iterdir())
    except FileNotFoundError, NotADirectoryError:
        pass
    except OSError:
        config.unreadable.append(directory)
    return names


def _split(value: str) -> list[str]:
    try:
        return shlex.split(value, comments=True)
    except ValueError:
        return value.split()
