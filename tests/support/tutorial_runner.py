"""Run the commands of the tutorial on some kind of machine, and check their output."""

import re
import shlex
import subprocess
from abc import ABC, abstractmethod
from dataclasses import dataclass, field
from pathlib import Path

from broker.common.runtime.exit_codes import Exit
from tests.support.documented_commands import DocumentedCommand
from tests.support.polling import eventually

_GUIDES = Path(__file__).parents[2] / "docs" / "guides"
FIRST_PART = (_GUIDES / "tutorial.md").read_text(encoding="utf-8")
SECOND_PART = (_GUIDES / "tutorial-failover.md").read_text(encoding="utf-8")
TUTORIAL = FIRST_PART + SECOND_PART
RETRY_TIMEOUT_S = 180.0
"""How long to retry a command until it shows the documented output."""
SUCCESS_CODES = (Exit.OK, Exit.ATTENTION)
"""`status` exits with ATTENTION while a host is down."""

_RETRIED = re.compile(
    r"sudo (curl |certmesh (status|standby list|host reach|cert list|approval approve))"
)
"""Commands that show the effect of an earlier one, and are safe to repeat."""
_WAITS = re.compile(r"sudo certmesh (up$|init |join |cert add )")
_ON_TERMINAL = """
shown=$(mktemp)
answer() {{
    timeout 200 sh -c 'until grep -qF "$1" "$0"; do sleep 0.1; done' "$shown" "$1" && echo "$2"
}}
{{ {answers}; }} | TERM=dumb script --quiet --return --flush --command {line} "$shown"
"""


def is_assignment(step: DocumentedCommand) -> bool:
    """Return whether a step sets shell variables."""
    return bool(re.match(r"\w+=", step.line))


@dataclass(kw_only=True)
class TutorialRunner(ABC):
    """Runs each step as documented, except that commands which wait get a longer timeout."""

    invite: str = ""
    variables: dict[str, str] = field(default_factory=dict)

    @abstractmethod
    def execute(self, machine: str, script: str) -> subprocess.CompletedProcess[str]:
        """Run a shell script on a machine, after turning that on if it is off."""

    @abstractmethod
    def power_off(self, machine: str) -> None:
        """Cut a machine's power."""

    def run_step(self, step: DocumentedCommand) -> str:
        """Run one step, require its documented output, and return its standard output."""
        print(f"{step.machine}$ {step.line}", flush=True)  # noqa: T201 (shown on failure)
        if step.line == "sudo poweroff --force":
            self.power_off(step.machine)
        elif is_assignment(step):
            self.variables[step.machine] = step.line
        elif _RETRIED.match(step.line):
            return eventually(lambda: self._run_and_check(step), within_s=RETRY_TIMEOUT_S).stdout
        else:
            return self._run_and_check(step).stdout
        return ""

    def _run_and_check(self, step: DocumentedCommand) -> subprocess.CompletedProcess[str]:
        line = step.line.replace("cm1:...", self.invite)
        if _WAITS.match(line):
            line += " --timeout 3m"
        if step.answers:
            answers = " && ".join(shlex.join(("answer", *pair)) for pair in step.answers)
            line = _ON_TERMINAL.format(answers=answers, line=shlex.quote(line))
        result = self.execute(step.machine, f"{self.variables.get(step.machine, '')}\n{line}")
        output = result.stdout + result.stderr
        assert step.find_missing_output_lines(output) == [], (step, output)
        fails = any(line.startswith("curl: (") for line in step.expected_lines)
        assert (result.returncode not in SUCCESS_CODES) is fails, (step, result.returncode, output)
        if found := re.search(r"^cm1:\S+", output, re.MULTILINE):
            self.invite = found.group()
        return result
