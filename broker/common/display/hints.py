"""Format the commands of a `Sentence` for the shell of the person who reads it. No I/O."""

import re
import textwrap
from typing import NamedTuple

from broker.common import sentences
from broker.common.sentences import THIS_HOST, CommandSpan, Sentence, Wording

SYSTEM_HOME = "/var/lib/certmesh"
"""The node that root reaches without --home."""

# `re` compiles this on first use, so output without a command does not pay for it.
_COMMAND_LINE = r"(?s)(?P<sudo>sudo (?:-u \S+ )?|doas )?(?P<program>\S*) ?(?P<arguments>.*)"
_ROOT_TOOLS = ("rm", "ssh-keygen")
"""The other programs that get the reader's way of becoming root."""


class Shell(NamedTuple):
    """How the reader runs certmesh.

    Attributes:
        prefix: What they typed before it, such as `sudo `.
        options: The options that select their node, such as `--home /srv/ca `.
        host: The name of their host in the mesh.
        program: The executable, with its path if the shell would not find it otherwise.
        root_prefix: What they need before a command that only root can run.
        root_options: What selects their node for root, if `options` is empty.
        replaced_options: What `options` replaces in a command that already begins with it.
        options_host: A host whose commands get `options`, although the reader is not there.
    """

    prefix: str = ""
    options: str = ""
    host: str = ""
    program: str = "certmesh"
    root_prefix: str = "sudo "
    root_options: str = ""
    replaced_options: str = ""
    options_host: str = ""


def adapt(wording: Wording, shell: Shell) -> Sentence:
    """Return the text with commands that work in `shell`, each after the host that it is for.

    A command for another host does not get this host's options.
    """
    sentence = Sentence(wording)
    parts: list[Wording] = []
    position = 0
    for span in sentence.commands:
        parts.append(sentence.text[position : span.start])
        position = span.end
        if _should_move_host(span, sentence, shell):
            parts.append("" if _is_own_host(span.host, shell) else f"on {span.host}: ")
            position += len(f", on {span.host}")
        line = _format_line(sentence.text[span.start : span.end], span.host, shell)
        parts.append(sentences.Command(line))
    return sentences.join("", (*parts, sentence.text[position:]))


def _is_own_host(host: str, shell: Shell) -> bool:
    return host in {"", shell.host, *THIS_HOST}


def _should_move_host(span: CommandSpan, sentence: Sentence, shell: Shell) -> bool:
    """Return whether to turn `COMMAND, on HOST`, which is awkward to copy, into `on HOST: COMMAND`.

    At the start of a message, the host would seem to apply to the later commands too.
    """
    leads_others = span.start == 0 and len(sentence.commands) > 1
    return span.is_host_after and (_is_own_host(span.host, shell) or not leads_others)


def _format_line(line: str, host: str, shell: Shell) -> str:
    """Return what the reader types to run a command line on `host`."""
    found = re.fullmatch(_COMMAND_LINE, line)
    assert found is not None, "the pattern matches any text"
    sudo, program, arguments = found.groups("")
    if program in _ROOT_TOOLS and sudo == "sudo ":
        return f"{shell.root_prefix}{program} {arguments}"
    if program != "certmesh":
        return line
    arguments = arguments.removeprefix(shell.replaced_options)
    has_options = arguments.startswith("--")
    if not has_options and not _is_own_host(host, shell) and host != shell.options_host:
        return f"{sudo or shell.prefix}certmesh {arguments}"
    prefix = shell.prefix
    options = shell.options
    if sudo == "sudo ":
        prefix = shell.root_prefix
        options = options or shell.root_options
    return f"{prefix}{shell.program} {'' if has_options else options}{arguments}"


def wrap(sentence: Sentence, width: int) -> list[str]:
    """Break a text into lines, but never inside a word or a command, so that both can be copied."""
    joined = sentence.map_commands(lambda line: line.replace(" ", "\0")).text
    lines = textwrap.wrap(joined, width, break_long_words=False, break_on_hyphens=False)
    return [line.replace("\0", " ") for line in lines] or [""]
