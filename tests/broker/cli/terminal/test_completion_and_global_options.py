"""Shell completion, man pages, and the `--print-request`, `--node` and `--config` options."""

import os
import re
import subprocess
import sys

import pytest

from broker.cli.root_command import COMMANDS
from broker.common.runtime.exit_codes import Exit
from broker.common.runtime.paths import Paths
from broker.wire.base import Ack
from broker.wire.hosts.enrollment import EnrollmentView
from contrib.generate.manual import render_man_pages
from tests.support.cli.cli_runner import COMMAND, Certmesh
from tests.support.cli.fake_console import FakeConsole
from tests.support.cli.sample_views import status

MACROS = frozenset(["TH", "SH", "SS", "PP", "TP", "BR", "B", "ad", "nh"])


def get_bash_completions(*words: str) -> list[str]:
    """Return the bash completions for a command line whose last word is incomplete."""
    asked = {
        "COMP_WORDS": " ".join(("certmesh", *words)),
        "COMP_CWORD": str(len(words)),
        "_CERTMESH_COMPLETE": "bash_complete",
    }
    done = subprocess.run(
        COMMAND, env={**os.environ, **asked}, capture_output=True, text=True, check=True
    )
    return [line.partition(",")[2] for line in done.stdout.splitlines()]


def test_completion_offers_commands_subcommands_and_choices() -> None:
    assert get_bash_completions("do") == ["doctor", "down"]
    assert get_bash_completions("config", "v") == ["validate"]
    assert "standby" in get_bash_completions("status", "--wait", "")


def test_command_completion_imports_no_heavy_modules() -> None:
    script = (
        "import sys, click\nfrom broker.cli.root_command import root\n"
        "root.shell_complete(click.Context(root), 'c')\nprint(*sys.modules)"
    )
    done = subprocess.run(
        [sys.executable, "-c", script], capture_output=True, text=True, check=True
    )
    assert not {"msgspec", "rich", "cryptography", "zmq"} & set(done.stdout.split())


@pytest.mark.parametrize("shell", ["bash", "zsh", "fish"])
def test_completion_prints_script_on_stdout_and_install_path_on_stderr(
    shell: str, certmesh: Certmesh
) -> None:
    result = certmesh("completion", shell)
    assert "_CERTMESH_COMPLETE" in result.out
    assert "\\x" not in result.out
    assert "usual location" in result.err


@pytest.mark.long
def test_every_command_has_man_page_with_only_known_macros() -> None:
    """In roff, a line that starts with a dot is a macro, and unknown macros are dropped."""
    found = render_man_pages()
    assert set(found) == {"certmesh.1", *(f"certmesh-{name}.1" for name in COMMANDS)}
    for name, text in found.items():
        used = set(re.findall(r"^[.'](\w*)", text, re.MULTILINE))
        assert used <= MACROS, name
        assert text.startswith(".TH "), name
    assert r"\fB\-\-fix\fR" in found["certmesh-doctor.1"]


def test_print_request_prints_write_request_without_sending_it(
    console: FakeConsole, certmesh: Certmesh
) -> None:
    console.answer("PUT", "/v1/enrollment", EnrollmentView(open=False, approval=False))
    result = certmesh("enrollment", "close", "--print-request")
    assert (result.status, result.out, console.asked) == (Exit.OK, "", [])
    assert result.err.startswith(
        "curl -X PUT -H 'Content-Type: application/json' -d '{\"open\":false,\"reset\":false}'"
    )
    console.answer("GET", "/v1/status?limit=500", status())
    result = certmesh("status", "--print-request")
    assert (result.status, "mesh home" in result.out) == (Exit.OK, True)


def test_print_request_omits_passphrase(console: FakeConsole, certmesh: Certmesh) -> None:
    console.answer("POST", "/v1/ca/unlock", Ack())
    result = certmesh(
        "ca", "unlock", "--passphrase-file", "-", "--print-request", typed="six words\n"
    )
    assert "-d @- " in result.err
    assert "six" not in result.out + result.err


def test_node_option_accepts_unix_socket_and_rejects_remote_http(
    console: FakeConsole, certmesh: Certmesh, member_home: Paths
) -> None:
    console.answer("GET", "/v1/status?limit=500", status())
    socket_url = f"unix:{member_home.api_socket}"
    assert certmesh("--home", "/nonexistent", "--node", socket_url, "status").status == Exit.OK
    assert certmesh("--node", "http://10.0.0.1:7641", "status").status == Exit.USAGE
    assert certmesh("--node", "unix:/nonexistent", "status").status == Exit.UNREACHABLE


def test_config_option_requires_file_named_certmesh_toml(
    certmesh: Certmesh, member_home: Paths
) -> None:
    file = str(member_home.settings)
    assert certmesh("--config", file, "config", "path").out.strip() == file
    assert certmesh("--config", "/etc/hosts", "config", "path").status == Exit.USAGE
