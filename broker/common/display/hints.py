"""Adapt the commands in a message to the shell of the person who reads it. No I/O.

Messages are written with a plain `certmesh ...`, which is also what JSON and logs contain. A
command for another host says so in its clause: `certmesh doctor, on nas` or `on nas: certmesh
doctor`. Such a command does not get this host's options. Text in quotes is left alone.

These patterns are frozen. Reword a message that they misread, and give a health problem its command
and host as fields (`broker.wire.monitoring.problems.Action`).
"""

import re
import textwrap
from typing import NamedTuple

SYSTEM_HOME = "/var/lib/certmesh"
"""The node that root reaches without --home."""

COMMAND_NAMES = (
    "access|acme|approval|audit|backup|bugreport|ca|cert|completion|config|dashboard|device|doctor|"
    "down|drill|enrollment|events|hook|host|init|invite|join|leave|ledger|login|logs|notify|open|"
    "peers|ps|reload|restart|review|service|ssh|standby|status|sync|token|trust|up|version|worker|"
    "guest|member"  # former names, in stored reviews and the hints of older nodes
)
"""All commands but `demo`, which needs neither a node nor root."""

# `re` compiles these on first use, so output without a command does not pay for them.
_START = (
    r"(?<![^\s`(])(?<!\ba )(?<!\bthe )(?<!-u )(?P<sudo>sudo (?:-u \S+ )?|doas )?"
    rf"certmesh (?=--home |--node |(?:{COMMAND_NAMES})(?![\w-]))"
)
_ARGUMENTS = r"(?:(?![,;:.](?:\s|$))[^`()\n])*"
_QUOTED = r"""(?<!\w)(?:"[^"\n]*"|'[^'\n]*')(?!\w)"""
_TRAILING_HOST = (
    rf"(?P<command>{_START}{_ARGUMENTS}), on (?P<host>(?:the |this )?[\w.-]*\w)(?=$|;|\))"
)
_HOST_BEFORE = (
    r"(?:^\s*|[:,.] +|  |\(|\b(?:run|then|or|this) )[Oo]n (?P<host>[^,:]+)[,:]"
    r"|\bthere\b(?! is| are)|\bon (?:the CA|the primary|that|each)\b"
)
_HOST_AFTER = rf"{_ARGUMENTS}?[`,]?(?: \w+)? (?:on (?P<host>(?:this )?[\w.-]*\w)|there\b)"
_HERE = ("this host", "this node")


class Shell(NamedTuple):
    """How the reader runs certmesh.

    Attributes:
        prefix: What they typed before it, such as `sudo `.
        options: The options that select their node, such as `--home /srv/ca `.
        host: The name of their host in the mesh.
        program: The executable, with its path if the shell would not find it otherwise.
        root_prefix: What they need before a command that only root can run.
        root_options: What selects their node for root, if `options` is empty.
    """

    prefix: str = ""
    options: str = ""
    host: str = ""
    program: str = "certmesh"
    root_prefix: str = "sudo "
    root_options: str = ""


def adapt(text: str, shell: Shell) -> str:
    """Return `text` with commands that work in `shell`, each after the host that it is for."""
    if "certmesh " not in text:
        return text

    def move_host(found: re.Match[str]) -> str:
        if not found["command"]:
            return found[0]
        is_here = found["host"] in {shell.host, *_HERE}
        if not is_here and found.start() == 0 and re.search(_START, found.string[found.end() :]):
            return found[0]  # a leading host would apply to the later commands too
        return found["command"] if is_here else f"on {found['host']}: {found['command']}"

    text = re.sub(
        f"({_QUOTED})|sudo (?=rm |ssh-keygen )", lambda found: found[1] or shell.root_prefix, text
    )
    text = re.sub(f"{_QUOTED}|{_TRAILING_HOST}", move_host, text)
    return re.sub(f"{_QUOTED}|(?P<start>{_START})", lambda found: _rewrite(found, shell), text)


def _rewrite(found: re.Match[str], shell: Shell) -> str:
    if not found["start"]:
        return found[0]
    before = found.string[: found.start()]
    after = found.string[found.end() :]
    has_options = after.startswith("--")
    if not has_options and _is_for_another_host(before, after, shell.host):
        return f"{found['sudo'] or shell.prefix}certmesh "
    prefix = shell.prefix
    options = shell.options
    if found["sudo"] == "sudo ":
        prefix = shell.root_prefix
        options = options or shell.root_options
    return f"{prefix}{shell.program} {'' if has_options else options}"


def _is_for_another_host(before: str, after: str, own_host: str) -> bool:
    places = [
        re.match(r"on (?P<host>[\w.-]+): ", before),  # a whole message from another host
        *re.finditer(_HOST_BEFORE, before.rpartition("; ")[2]),
        re.match(_HOST_AFTER, after),
    ]
    place = next(filter(None, reversed(places)), None)
    return place is not None and place["host"] not in {own_host, *_HERE}


def wrap(text: str, width: int) -> list[str]:
    """Break `text` into lines, but never inside a word or a command, so that both can be copied."""
    command = rf"(?:(?:sudo|doas) [-/\w]|\S*certmesh (?:--|(?:{COMMAND_NAMES})\b)){_ARGUMENTS}"
    joined = re.sub(command, lambda found: found[0].replace(" ", "\0"), text)
    lines = textwrap.wrap(joined, width, break_long_words=False, break_on_hyphens=False)
    return [line.replace("\0", " ") for line in lines] or [""]
