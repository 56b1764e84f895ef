"""Parse the commands and expected output in the `console` blocks of a documentation page."""

import re
from dataclasses import dataclass

_BLOCK = re.compile(r"```console\n(.*?)```", re.DOTALL)
_PROMPT = re.compile(r"(\w+)\$ (.*)")


@dataclass(frozen=True)
class DocumentedCommand:
    """A documented command, the machine it runs on, and its expected output."""

    machine: str
    line: str
    expected_lines: tuple[str, ...]

    def find_missing_output_lines(self, output: str) -> list[str]:
        """Return the expected lines that `output` lacks. `...` in a line matches anything."""
        return [
            line
            for line in self.expected_lines
            if not _compile_expected_line_pattern(line).search(output)
        ]


def _compile_expected_line_pattern(line: str) -> re.Pattern[str]:
    return re.compile(".*".join(re.escape(part.strip()) for part in line.split("...")))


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
