"""Adapt the commands in a message to the shell of the person who reads it. No I/O.

Messages are written with a plain `certmesh ...`, which is also what JSON and logs contain. They
cross processes and releases as text, so a command and its host have a fixed syntax, which only
`find_commands` reads. The prose around a command can be reworded freely.
"""

import re
import textwrap
from typing import NamedTuple

from broker.wire import released_wording

SYSTEM_HOME = "/var/lib/certmesh"
"""The node that root reaches without --home."""

COMMAND_NAMES = (
    "access|acme|approval|audit|backup|bugreport|ca|cert|completion|config|dashboard|device|doctor|"
    "down|drill|enrollment|events|hook|host|init|invite|join|leave|ledger|login|logs|notify|open|"
    "peers|person|ps|reload|restart|review|service|ssh|standby|status|sync|token|trust|up|version|"
    "worker|"
    "guest|member"  # former names, in stored reviews and the hints of older nodes
)
"""All commands but `demo`, which needs neither a node nor root."""

# `re` compiles these on first use, so output without a command does not pay for them.
_START = (
    r"(?<![^\s`(])(?<!-u )(?P<sudo>sudo (?:-u \S+ )?|doas )?"
    rf"certmesh (?=--home |--node |(?:{COMMAND_NAMES})(?![\w-]))"
)
_ROOT_TOOL = r"sudo (?P<tool>rm|ssh-keygen) "
_ARGUMENTS = r"(?:(?![,;:.](?:\s|$))[^`()\n])*"
_QUOTED = r"""(?<!\w)(?:"[^"\n]*"|'[^'\n]*')(?!\w)"""
_REST = rf"(?P<arguments>{_ARGUMENTS})(?:, on (?P<host>(?:the |this )?[\w.-]*\w)(?=$|;|\)))?"
_LABEL = r"(?:^\s*|[:,.] +|  |\(|\b(?:run|then|or) )[Oo]n (?P<host>[^,:]+): +"
_HERE = ("this host", "this node")


class Command(NamedTuple):
    """A command in a message.

    Attributes:
        start: Its offset, which is that of `sudo` if there is one.
        sudo: What precedes the program, such as `sudo -u certmesh `.
        program: `certmesh`, or one of the tools that hints run as root.
        arguments: The rest of the phrase, which may end in prose or in another command.
        host: Where to run it, or None if nothing is said. An older message may give only "".
        label: The `on HOST: ` directly before it, or "".
        trailing_host: The HOST of a `, on HOST` that ends the clause, or "".
        clause: How many semicolons precede it.
    """

    start: int
    sudo: str
    program: str
    arguments: str
    host: str | None
    label: str
    trailing_host: str
    clause: int

    @property
    def arguments_start(self) -> int:
        return self.start + len(f"{self.sudo}{self.program} ")

    @property
    def end(self) -> int:
        return self.arguments_start + len(self.arguments)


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


def find_commands(text: str) -> list[Command]:
    """Return the commands in a message, in order. No other code may recognize one.

    A command is `certmesh` and then one of `COMMAND_NAMES`, `--home` or `--node`, perhaps after
    `sudo` or `doas`. It begins a word, and runs to the next punctuation, backtick or parenthesis.
    `sudo rm` and `sudo ssh-keygen` count too. Text in quotes is not a command, and neither is a
    path such as `/usr/bin/certmesh sync`.

    A command for another host is written in one of two ways. HOST is a name, or a description such
    as `the primary`.

    - `COMMAND, on HOST` ends a clause, and applies to that command.
    - `on HOST: COMMAND` follows punctuation, `run`, `then` or `or`. It applies until the next label
      or semicolon. At the start of a message, `on NAME: ` also stands for no host or `this host`.

    This syntax is frozen, because older nodes read it too. Their own messages may name the host in
    prose, which `released_wording` reads. A health problem also has its command and host as fields
    (`wire.monitoring.problems.Action`).
    """
    if "certmesh " not in text:
        return []
    commands = []
    for found in re.finditer(f"{_QUOTED}|(?P<own>{_START})|{_ROOT_TOOL}", text):
        if not found["own"] and not found["tool"]:
            continue
        before = text[: found.start()]
        if found["own"] and released_wording.ends_with_article(before):
            continue
        after = text[found.end() :]
        rest = re.match(_REST, after)
        assert rest is not None, "the pattern matches an empty string"
        host = rest["host"] or _find_host(before, after)
        label = f"on {host}: "
        commands.append(
            Command(
                start=found.start(),
                sudo="sudo " if found["tool"] else found["sudo"] or "",
                program=found["tool"] or "certmesh",
                arguments=rest["arguments"],
                host=host,
                label=label if before.endswith(label) else "",
                trailing_host=rest["host"] or "",
                clause=before.count("; "),
            )
        )
    return commands


def _find_host(before: str, after: str) -> str | None:
    """Return the host of the label that applies to a command, given the text on either side."""
    clause = before.rpartition("; ")[2]
    label = next(reversed(list(re.finditer(_LABEL, clause))), None)
    host = released_wording.infer_command_host(clause[label.end() if label else 0 :], after)
    if host is None and label:
        host = label["host"]
    sender = re.match(r"on (?P<host>[\w.-]+): ", before)  # a whole message from another host
    return sender["host"] if sender and host in {None, *_HERE} else host


def adapt(text: str, shell: Shell, *, name_own_host: bool = False) -> str:
    """Return `text` with commands that work in `shell`, each after the host that it is for.

    A command for another host does not get this host's options. `name_own_host` is for a reader who
    is not at any host, and has to be told where to run the others too.
    """
    text = _move_hosts_first(text, shell)
    parts = []
    position = 0
    named_clause = None
    for command in find_commands(text):
        before = text[position : command.start]
        if name_own_host and command.clause != named_clause and _lacks_own_host(command, shell):
            named_clause = command.clause
            tick = "`" if before.endswith("`") else ""
            lead = text[position : command.start - len(command.label or tick)]
            before = f"{lead}on {shell.host}: {tick}"
        parts += [before, _format_start(command, shell)]
        position = command.arguments_start
    return "".join(parts) + text[position:]


def replace_command(text: str, arguments: str, replacement: str) -> str:
    """Replace `certmesh ARGUMENTS` wherever a command begins with it."""
    for command in reversed(find_commands(text)):
        if command.program == "certmesh" and text.startswith(arguments, command.arguments_start):
            before = text[: command.start] + command.sudo
            text = before + replacement + text[command.arguments_start + len(arguments) :]
    return text


def _move_hosts_first(text: str, shell: Shell) -> str:
    """Turn `COMMAND, on HOST`, which is awkward to copy, into `on HOST: COMMAND`."""
    commands = [command for command in find_commands(text) if command.program == "certmesh"]
    parts = []
    position = 0
    for command in commands:
        host = command.trailing_host
        if not host or command.start < position:
            continue
        lead = "" if host in {shell.host, *_HERE} else f"on {host}: "
        if lead and command.start == 0 and commands[-1].start > command.end:
            parts.append(text[: command.end])  # a leading host would apply to later commands too
            position = command.end
        else:
            parts += [text[position : command.start], lead, text[command.start : command.end]]
            position = command.end + len(f", on {host}")
    return "".join(parts) + text[position:]


def _is_local(command: Command, shell: Shell) -> bool:
    return command.arguments.startswith("--") or command.host in {None, shell.host, *_HERE}


def _lacks_own_host(command: Command, shell: Shell) -> bool:
    return command.program == "certmesh" and bool(shell.host) and command.host in {None, *_HERE}


def _format_start(command: Command, shell: Shell) -> str:
    """Return what the reader types before the command's arguments."""
    if command.program != "certmesh":
        return f"{shell.root_prefix}{command.program} "
    if not _is_local(command, shell):
        return f"{command.sudo or shell.prefix}certmesh "
    prefix = shell.prefix
    options = shell.options
    if command.sudo.split() == ["sudo"]:
        prefix = shell.root_prefix
        options = options or shell.root_options
    return f"{prefix}{shell.program} {'' if command.arguments.startswith('--') else options}"


def wrap(text: str, width: int) -> list[str]:
    """Break `text` into lines, but never inside a word or a command, so that both can be copied.

    This lays out the result of `adapt`, in which the program may have any path and prefix.
    """
    command = rf"(?:(?:sudo|doas) [-/\w]|\S*certmesh (?:--|(?:{COMMAND_NAMES})\b)){_ARGUMENTS}"
    joined = re.sub(command, lambda found: found[0].replace(" ", "\0"), text)
    lines = textwrap.wrap(joined, width, break_long_words=False, break_on_hyphens=False)
    return [line.replace("\0", " ") for line in lines] or [""]
