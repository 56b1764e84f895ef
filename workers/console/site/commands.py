"""Turn the broker's hints into commands that can be pasted, each with the host to run it on."""

import os
import re
import shlex
import shutil
from pathlib import Path
from typing import NamedTuple

from broker.display import hints
from broker.display.health import split_remedy
from broker.wire.problems import HealthProblem
from workers.console.site.jinja_filters import truncate_text

_SYSTEM_UID_MAX = 999
_ORIGIN = re.compile(r"(?:SSH )?on ([\w.-]+): ")
_COMMAND = re.compile(r"certmesh (?P<arguments>[\w@%+=./ -]+)(?:, on (?P<host>[\w.-]+))?", re.ASCII)
"""Allows no shell syntax, because the text can come from another host."""
_PROSE = re.compile(r" (?:and|or|on|then|there|to|if|shows|certmesh)(?: |$)")


class Advice(NamedTuple):
    """A message with its remedy: the `arguments` of a command for `host`, or a `note` in prose."""

    message: str
    arguments: str = ""
    host: str = ""
    note: str = ""


def detect_shell(home: Path, uid: int) -> hints.Shell:
    """Return how an administrator reaches the node in `home`, which runs as `uid`."""
    if "container" in os.environ and os.environ.get("CERTMESH_HOME") == str(home):
        return hints.Shell()
    is_system_home = home.match("/var/lib/certmesh")
    is_system = is_system_home or uid <= _SYSTEM_UID_MAX
    is_default = is_system_home if is_system else home.match(".local/state/certmesh")
    return hints.Shell(
        prefix="sudo " if is_system and shutil.which("sudo") else "",
        options="" if is_default else f"--home {shlex.quote(str(home))} ",
    )


class Commands:
    """Formats commands for the dashboard of `host`. Other hosts are taken to use `sudo` alike."""

    def __init__(self, shell: hints.Shell, host: str = "") -> None:
        self._shell, self._host = shell, host

    def format(self, arguments: str, host: str = "") -> str:
        shell = self._get_shell(host)
        return f"{shell.prefix}certmesh {shell.options}{arguments}"

    def adapt(self, text: str, host: str = "") -> str:
        """Rewrite the commands in a text about `host`."""
        return hints.adapt(text, self._get_shell(host))

    def shorten(self, text: str, host: str = "") -> str:
        """Cut long text, such as a program's output, unless that could leave half a command."""
        return self.adapt(text, host) if _COMMAND.search(text) else truncate_text(text)

    def advise(self, text: str, remedy: str = "", node: str = "") -> Advice:
        """Separate a problem from its remedy. The arguments are those of `HealthProblem`."""
        origin = _ORIGIN.match(text)
        node = origin[1] if origin else node
        text, action = split_remedy(HealthProblem("", text, remedy=remedy, node=node))
        message = self.shorten(text, node)
        command = _COMMAND.fullmatch(action.removeprefix(f"on {node}: "))
        if command and not _PROSE.search(command["arguments"]):
            host = command["host"] or node or self._host
            if node in {"", host}:  # a host gets no copy button for a command on another
                return Advice(message, command["arguments"], host)
        return Advice(message, note=self.adapt(action, node))

    def _get_shell(self, host: str) -> hints.Shell:
        return self._shell if host in {"", self._host} else self._shell._replace(options="")
