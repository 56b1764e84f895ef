"""The commands that the dashboard offers to copy."""

import re
import shutil
from pathlib import Path

import pytest

from broker.cli.context import SYSTEM_HOME
from broker.common.display.hints import Shell
from broker.wire.monitoring.problems import Action, HealthProblem, build_problem
from tests.support.suggested_commands import ROOT, get_command_line_error
from workers.console.site.commands import Advice, CommandFormatter, detect_shell

COMMANDS = CommandFormatter(Shell("sudo ", "--home /srv/ca "), "atlas")


@pytest.mark.parametrize(
    ("home", "uid", "sudo", "here", "there"),
    [
        (SYSTEM_HOME, 110, "sudo", "sudo certmesh ps", "sudo certmesh ps"),
        (SYSTEM_HOME, 110, None, "certmesh ps", "certmesh ps"),
        ("/srv/my ca", 0, "sudo", "sudo certmesh --home '/srv/my ca' ps", "sudo certmesh ps"),
        ("/home/ann/.local/state/certmesh", 1000, "sudo", "certmesh ps", "certmesh ps"),
        ("/home/ann/ca", 1000, "sudo", "certmesh --home /home/ann/ca ps", "certmesh ps"),
    ],
)
def test_command_fits_the_installation(
    monkeypatch: pytest.MonkeyPatch, home: str, uid: int, sudo: str | None, here: str, there: str
) -> None:
    monkeypatch.delenv("container", raising=None)
    monkeypatch.setattr(shutil, "which", lambda _name: sudo)
    commands = CommandFormatter(detect_shell(Path(home), uid), "atlas")
    assert (commands.format("ps", "atlas"), commands.format("ps", "nas")) == (here, there)


@pytest.mark.parametrize(
    ("action", "expected"),
    [
        (Action("certmesh ca unlock"), Advice("bad", "ca unlock", "atlas")),
        (Action("certmesh cert renew to", "pi"), Advice("bad", "cert renew to", "pi")),
        (Action("certmesh up", "pi", "if it is off"), Advice("bad", "up", "pi", "if it is off:")),
        (Action(advice="free some space"), Advice("bad", note="free some space")),
    ],
)
def test_remedy_names_its_host(action: Action, expected: Advice) -> None:
    assert COMMANDS.advise_problem(build_problem("x", "bad", action)) == expected


@pytest.mark.parametrize(
    "action",
    [
        Action("certmesh ps | less", "pi"),
        Action("certmesh ps $(id)", "pi"),
        Action("certmesh down", "atlas"),
        None,
    ],
)
def test_only_a_plain_command_for_the_reporting_host_can_be_copied(action: Action | None) -> None:
    problem = HealthProblem("x", "on pi: dead: certmesh ps", node="pi", action=action)
    assert not COMMANDS.advise_problem(problem).arguments


def test_commands_in_templates_exist() -> None:
    pages = "".join(path.read_text() for path in (ROOT / "workers/console").rglob("*.html"))
    lines = re.findall(r'\b(?:run|command|command_box)\("([^"]+)"', pages)
    assert "notify add" in lines
    assert not list(filter(get_command_line_error, lines))


def test_long_text_is_cut_unless_it_has_a_command():
    formatter = CommandFormatter(Shell())
    output = "a line of output " * 40
    assert formatter.shorten_stored(f"certmesh wrote {output}").endswith("…")
    assert formatter.shorten_stored(f"{output}; run certmesh cert renew wiki").endswith(
        "renew wiki"
    )
