"""A printed command works when the user who saw it pastes it."""

import os
import re
import shlex
import sys
from pathlib import Path

import pytest
from click.testing import CliRunner

from broker.cli.root_command import COMMANDS, root
from broker.cli.terminal import shell
from broker.common.display import hints
from broker.common.display.rejoin_hint import format_rejoin_hint
from broker.common.runtime.exit_codes import Exit
from broker.common.runtime.paths import Paths
from broker.server.holders.renewal_scheduling.local_retry import REJOIN_HINT
from broker.wire import released_wording
from tests.support import suggested_commands
from tests.support.cli.cli_runner import Certmesh
from tests.support.mesh.in_process_broker import InProcessBroker

SHELL = hints.Shell("sudo ", "--home /ca ", "atlas")


@pytest.fixture
def under_sudo(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shell, "detect", lambda: hints.Shell("sudo "))


def test_every_command_is_recognized() -> None:
    assert set(hints.COMMAND_NAMES.split("|")) == {*COMMANDS, "member", "guest"} - {"demo"}


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("next  certmesh up", "next  sudo certmesh --home /ca up"),
        ("sudo certmesh ssh enable", "sudo certmesh --home /ca ssh enable"),
        ("certmesh --home /other up", "sudo certmesh --home /other up"),
        ("certmesh doctor, on atlas", "sudo certmesh --home /ca doctor"),
        ("certmesh doctor, on nas", "on nas: sudo certmesh doctor"),
        (
            "certmesh up, on nas; then certmesh ps",
            "sudo certmesh up, on nas; then sudo certmesh --home /ca ps",
        ),
        ("run certmesh leave on that host", "run sudo certmesh leave on that host"),
        ("create one on the CA: certmesh invite", "create one on the CA: sudo certmesh invite"),
        ("on nas: down; see certmesh ps", "on nas: down; see sudo certmesh ps"),
        ("on nas: a; on this host: certmesh ps", "on nas: a; on this host: sudo certmesh ps"),
        ("nothing on :80: certmesh ps", "nothing on :80: sudo certmesh --home /ca ps"),
        ("this is not a certmesh backup", ""),
        ("upgrade certmesh on nas", ""),
        ("/usr/bin/certmesh sync", ""),
        ("no host is named 'my certmesh ca'", ""),
    ],
)
def test_adapt(text: str, expected: str) -> None:
    adapted = hints.adapt(text, SHELL)
    assert adapted == (expected or text)
    assert hints.adapt(adapted, SHELL) == adapted


NOT_FOR_THE_READERS_SHELL = {
    "Description=certmesh sync",
    "Check it with: certmesh acme show.",  # a script for a device prints it
    "run 'certmesh up'",  # the package's scripts print these two
    "run 'certmesh ca unlock'",
}
"""The phrases in which the name of a command follows `certmesh`, and must stay as it is."""


@pytest.mark.long
def test_every_command_in_the_source_is_found_and_no_prose_is() -> None:
    names = "|".join(set(COMMANDS) - {"demo"})
    mention = re.compile(rf"(?<![/\w])certmesh (?=--home |--node |(?:{names})(?![\w-]))")
    lines = list(suggested_commands.find_lines_that_mention_certmesh())
    assert len(lines) > 500, "the search is broken"
    seen = set()
    for location, line in lines:
        prose = {phrase for phrase in NOT_FOR_THE_READERS_SHELL if phrase in line}
        seen |= prose
        expected = [] if prose else [found.end() for found in mention.finditer(line)]
        commands = [one for one in hints.find_commands(line) if one.program == "certmesh"]
        assert [one.arguments_start for one in commands] == expected, (location, line)
        adapted = hints.adapt(line, SHELL)
        assert adapted.count("sudo certmesh") >= len(commands), (location, line)
        assert commands or adapted == line, (location, line)
    assert seen == NOT_FOR_THE_READERS_SHELL


@pytest.mark.long
def test_no_command_in_the_source_depends_on_the_prose_around_it(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    lines = list(suggested_commands.find_lines_that_mention_certmesh())
    with_prose = [hints.find_commands(line) for _, line in lines]
    assert sum(one.host is not None for found in with_prose for one in found) > 100

    monkeypatch.setattr(released_wording, "infer_command_host", lambda _before, _after: None)
    monkeypatch.setattr(released_wording, "ends_with_article", lambda _before: False)
    dependent = [
        f"{location} | {line}"
        for (location, line), found in zip(lines, with_prose, strict=True)
        if hints.find_commands(line) != found
    ]
    assert not dependent, "\n".join(["write `on HOST: COMMAND` or `COMMAND, on HOST`", *dependent])


def test_command_has_its_arguments_and_its_host() -> None:
    text = "run `certmesh ps`; on nas: sudo rm /a; certmesh up, on pi; certmesh doctor there"
    assert [(one.program, one.arguments, one.host) for one in hints.find_commands(text)] == [
        ("certmesh", "ps", None),
        ("rm", "/a", "nas"),
        ("certmesh", "up", "pi"),
        ("certmesh", "doctor there", ""),
    ]


@pytest.mark.parametrize(
    "hint", [format_rejoin_hint("atlas", "ab12", "", ""), REJOIN_HINT.format(host="atlas")]
)
def test_advice_to_rejoin_gives_the_home_only_to_the_local_command(hint: str) -> None:
    adapted = hints.adapt(hint, SHELL)
    assert "sudo certmesh invite create atlas --rejoin" in adapted
    assert "sudo certmesh --home /ca join --again" in adapted


@pytest.mark.parametrize(
    "hint", ["certmesh ps", "on this host: certmesh ps", "on atlas: certmesh ps"]
)
def test_alert_names_its_own_host_once(hint: str) -> None:
    adapted = hints.adapt(hint, SHELL, name_own_host=True)
    assert adapted == "on atlas: sudo certmesh --home /ca ps"


def test_only_the_given_command_is_replaced() -> None:
    text = "'certmesh ca unlock' failed: certmesh ps; sudo certmesh ca unlock"
    replaced = hints.replace_command(text, "ca unlock", "certmesh --home /ca ca unlock")
    assert (
        replaced == "'certmesh ca unlock' failed: certmesh ps; sudo certmesh --home /ca ca unlock"
    )


def test_root_is_told_where_a_users_node_is() -> None:
    user = hints.Shell(root_options="--home /ann ")
    adapted = hints.adapt("sudo certmesh ssh enable; certmesh up", user)
    assert adapted == "sudo certmesh --home /ann ssh enable; certmesh up"


def test_command_is_not_wrapped() -> None:
    command = "sudo certmesh --home /srv/ca cert renew wiki"
    assert hints.wrap(f"to retry, run {command}", 24) == ["to retry, run", command]


@pytest.mark.parametrize(
    ("uid", "variables", "prefixes"),
    [
        (0, {"SUDO_USER": "ann"}, ("sudo ", "sudo ")),
        (0, {"DOAS_USER": "ann"}, ("doas ", "doas ")),
        (0, {}, ("", "")),
        (54321, {"SUDO_USER": "ann", "SUDO_COMMAND": "/bin/bash"}, ("", "sudo ")),
        (54321, {"SUDO_COMMAND": "/bin/certmesh up"}, ("sudo -u '#54321' ", "sudo ")),
    ],
)
def test_detect(uid: int, variables: dict[str, str], prefixes: tuple[str, str]) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(os, "getresuid", lambda: (54321, 54321, uid))
        patch.setattr(os, "environ", {"PATH": "/nonexistent", **variables})
        patch.setattr(sys, "argv", ["/opt/ca/certmesh"])
        found = shell.detect()
    assert (found.prefix, found.root_prefix, found.program) == (*prefixes, "/opt/ca/certmesh")


@pytest.mark.long
@pytest.mark.usefixtures("under_sudo")
@pytest.mark.parametrize("line", ["host show nobody", "device show nobody", "status"])
@pytest.mark.parametrize("option", ["--home", "--node"])
def test_printed_hint_runs(
    line: str, option: str, real_broker: InProcessBroker, home: Path
) -> None:
    target = str(home) if option == "--home" else f"unix:{real_broker.paths.api_socket}"
    shown = CliRunner().invoke(root, [option, target, *line.split()]).output
    words = shlex.split(re.findall(r"sudo certmesh ([^;,\n]*)", shown)[0])
    assert words[:2] == [option, target]
    assert CliRunner().invoke(root, words).exit_code == Exit.OK


@pytest.mark.usefixtures("under_sudo")
def test_json_and_settings_are_not_adapted(member_home: Paths, certmesh: Certmesh) -> None:
    member_home.settings.write_text('[backup]\ndirectory = "/my certmesh backup"\n')
    assert "sudo certmesh" in certmesh("status").err
    assert "sudo" not in certmesh("status", "--json").out
    assert "/my certmesh backup" in certmesh("config", "show").out
