"""The `step` CLI on a laptop without a node, and oidc-provider."""

import os
import re
import shlex
import subprocess
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path

import pytest

from tests.support.polling import accepts_connections, eventually
from tests.support.services.third_party_programs import DOWNLOAD_DIR, find_program_or_skip_test

HERE = Path(__file__).parent
TIMEOUT_S = 120

Start = Callable[..., AbstractContextManager["subprocess.Popen[str]"]]
"""Starts a command with its output in a pipe, and kills it on exit, as `LabHost.background`."""


def build_provider_command(issuer: str, directory: Path) -> tuple[str, ...]:
    packages = (DOWNLOAD_DIR / "oidc").resolve()
    if not (packages / "node_modules/oidc-provider").exists():
        pytest.skip("oidc-provider is not installed (try make services)")
    script = HERE / "oidc_provider.mjs"
    return (find_program_or_skip_test("node"), *map(str, (script, packages, issuer, directory)))


@contextmanager
def start_here(*command: str) -> Iterator[subprocess.Popen[str]]:
    with subprocess.Popen(
        command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, text=True
    ) as process:
        try:
            yield process
        finally:
            process.kill()


@contextmanager
def run_provider(issuer: str, directory: Path, start: Start = start_here) -> Iterator[int]:
    """Run oidc-provider with the certificate in `directory`, and yield its PID."""
    with start(*build_provider_command(issuer, directory)) as process:
        assert "listening\n" in iter(process.stdout.readline, ""), "oidc-provider exited"
        yield process.pid


class Laptop:
    """A home directory, an SSH agent and a browser.

    `step ca bootstrap --install` would change this machine's trust store, so `SSL_CERT_FILE` names
    the root that it downloaded instead.
    """

    def __init__(self, home: Path, start: Start, environment: dict[str, str]) -> None:
        self.home, self._start = home, start
        self.root = home / ".step/certs/root_ca.crt"
        self.environment = {
            "HOME": str(home),
            "PATH": f"{home}{os.pathsep}{os.environ['PATH']}",
            "SSH_AUTH_SOCK": str(home / "agent"),
            "SSL_CERT_FILE": str(self.root),
            **environment,
        }
        self._step = find_program_or_skip_test("step")
        browser = shlex.join((sys.executable, "-I", str(HERE / "browser.py")))
        (home / "xdg-open").write_text(
            f'#!/bin/sh\nexec {browser} "$1" >>"$HOME/browser.log" 2>&1\n'
        )
        (home / "xdg-open").chmod(0o755)

    def run(self, *command: str, person: str = "alice") -> subprocess.CompletedProcess[str]:
        """Run a command, and visit the URL that a device flow prints. `stdout` has all output."""
        variables = (f"{name}={value}" for name, value in self.environment.items())
        prefix = ("env", "-i", *variables, f"LOGIN_AS={person}", "timeout", str(TIMEOUT_S))
        with self._start(*prefix, "sh", "-c", '"$@" 2>&1 </dev/null', "sh", *command) as process:
            lines = []
            for line in process.stdout:
                lines.append(line)
                if match := re.match(r"Visit (https://\S+):", line):
                    self.run("xdg-open", match[1], person=person)
            return subprocess.CompletedProcess(command, process.wait(), "".join(lines))

    def try_step(self, *words: str, person: str = "alice") -> subprocess.CompletedProcess[str]:
        return self.run(self._step, *words, person=person)

    def step(self, *words: str, person: str = "alice") -> str:
        done = self.try_step(*words, person=person)
        assert done.returncode == 0, done.stdout
        return done.stdout

    def read_refusal(self, *words: str, person: str = "alice") -> str:
        done = self.try_step(*words, person=person)
        assert done.returncode == 1, done.stdout
        return done.stdout

    def set_up(self, commands: Sequence[str]) -> None:
        """Run the commands that certmesh tells people to paste."""
        for command in commands:
            self.step(
                *(word for word in shlex.split(command)[1:] if word != "--install"), "--force"
            )

    def sign_in(self, *options: str, person: str = "alice") -> None:
        """Replace the agent's keys with a new one."""
        self.run("ssh-add", "-D")
        self.step("ssh", "login", *options, person=person)

    def ssh(self, target: str, *options: str) -> subprocess.CompletedProcess[str]:
        """Run `true` on a host, with only the agent's keys and without any prompt."""
        settings = (
            *(
                "BatchMode=yes",
                "StrictHostKeyChecking=yes",
                "IdentityFile=none",
                "UpdateHostKeys=no",
            ),
            f"UserKnownHostsFile={self.home}/.ssh/known_hosts",
            "GlobalKnownHostsFile=/dev/null",
        )
        arguments = (f"-o{setting}" for setting in (*settings, *options))
        return self.run("ssh", "-F", "/dev/null", *arguments, target, "true")


@contextmanager
def open_laptop(home: Path, start: Start = start_here, **environment: str) -> Iterator[Laptop]:
    home.mkdir()
    laptop = Laptop(home, start, environment)
    with start(find_program_or_skip_test("ssh-agent"), "-D", "-a", str(home / "agent")):
        eventually(lambda: accepts_connections(home / "agent"), within_s=TIMEOUT_S)
        yield laptop
