"""Make the commands in a notification work for a person who reads it away from any host."""

import re
import shlex
import shutil
from pathlib import Path

from msgspec.structs import replace

from broker.common.display import hints
from broker.wire.monitoring.notifications import Notification

LOGIN_UID_MIN = 1000
_LOCAL = "\0"
"""Stands for the program in the commands that are for the sending host."""


def find_shell(home: Path) -> hints.Shell:
    """Return how an operator who has logged in to this host runs certmesh for this node."""
    as_root = next((f"{tool} " for tool in ("sudo", "doas") if shutil.which(tool)), "")
    if home == Path(hints.SYSTEM_HOME):
        return hints.Shell(as_root, root_prefix=as_root)
    prefix = as_root if home.stat().st_uid < LOGIN_UID_MIN else ""
    return hints.Shell(prefix, f"--home {shlex.quote(str(home))} ", root_prefix=as_root)


def adapt(notice: Notification, shell: hints.Shell) -> Notification:
    """Adapt the hint, and also the detail unless it may be the output of another host."""
    shell = shell._replace(host=notice.node)
    if notice.subject in {"", notice.node}:
        notice = replace(notice, detail=_adapt_text(notice.detail, shell))
    return replace(notice, hint=_adapt_text(notice.hint, shell))


def _adapt_text(text: str, shell: hints.Shell) -> str:
    marked = hints.adapt(text.replace(_LOCAL, " "), shell._replace(program=_LOCAL))
    clauses = (_name_host(clause, shell.host) for clause in marked.split("; "))
    return "; ".join(clauses).replace(_LOCAL, shell.program)


def _name_host(clause: str, host: str) -> str:
    first = re.search(f"`?(?:sudo |doas )?{_LOCAL}", clause)
    if first is None or not host or re.search(rf"\b[Oo]n {re.escape(host)}(?:[:,]|$)", clause):
        return clause
    return f"{clause[: first.start()]}on {host}: {clause[first.start() :]}"
