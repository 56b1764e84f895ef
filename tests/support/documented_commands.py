"""Parse the commands and expected output in the `console` blocks of a documentation page."""

import re
from dataclasses import dataclass

_BLOCK = re.compile(r"```console\n(.*?)```", re.DOTALL)
_PROMPT = re.compile(r"(\w+)\$ (.*)")
_QUESTION = re.compile(r"(\w.* \[[^ ]+\]:) ?(.*)")
OMISSION = "..."
"""On a line of its own, this stands for lines that the page leaves out."""
_VARYING = re.compile(
    r"""
    ^\d+\ \S+Z\ \d+                                  # the entry, time and term of an audit row
    | \d{4}-\d\d-\d\d(T\S+Z)? | \d{8}T\d{6}Z         # dates and times
    | \b(now|[\d.]+\ (s|min|h|d)(\ ago)?)\b          # durations
    | started\ in\ [\d.]+\ s | is\ already\ running  # `up` after a boot
    | \b([0-9a-f]{4}\ ){15}[0-9a-f]{4}               # fingerprints
    | \b[0-9a-f]{8,}\b                               # IDs
    | \b(10\.\d+|192\.168)(\.\d+){2}                 # addresses on the LAN
    | (?<=cm1:)\S+ | (?<=password:\ )\S+             # secrets
    | \d+(?=\ programs|\ journal\ entries)           # counts that depend on earlier steps
    | ((?<=ago\ )|(?<=now\ )|(?<=[a-z]=))\d+\b
    """,
    re.VERBOSE,
)


@dataclass(frozen=True)
class DocumentedCommand:
    """A documented command, the machine it runs on, and its expected output."""

    machine: str
    line: str
    expected_lines: tuple[str, ...]

    @property
    def answers(self) -> list[tuple[str, str]]:
        """Each question that the command is shown to ask, with what the reader types."""
        found = map(_QUESTION.fullmatch, self.expected_lines)
        return [(match[1], match[2]) for match in found if match]

    def find_missing_output_lines(self, output: str) -> list[str]:
        """Return the expected lines that `output` lacks, apart from spacing and varying values."""
        printed = {_mask(line) for line in output.splitlines()}
        shown = (line for line in self.expected_lines if line.strip() != OMISSION)
        return [line for line in shown if _mask(line) not in printed]


def _mask(line: str) -> str:
    return _VARYING.sub("*", " ".join(line.split()))


def extract_console_code_blocks(text: str) -> list[str]:
    """Return the contents of each `console` code block in a Markdown text."""
    return _BLOCK.findall(text)


def parse_documented_commands(text: str) -> list[DocumentedCommand]:
    """Return the commands in the ```console blocks of a text, in order."""
    steps: list[DocumentedCommand] = []
    for line in "\n".join(extract_console_code_blocks(text)).splitlines():
        prompt_match = _PROMPT.match(line)
        if prompt_match:
            steps.append(DocumentedCommand(prompt_match[1], prompt_match[2], ()))
        elif line.strip():
            last = steps.pop()
            steps.append(DocumentedCommand(last.machine, last.line, (*last.expected_lines, line)))
    return steps
