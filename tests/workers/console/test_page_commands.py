"""The commands that the dashboard offers to copy."""

import re
import shutil
from pathlib import Path

import pytest

from broker.cli.context import SYSTEM_HOME
from broker.display.hints import Shell
from tests.support.suggested_commands import ROOT, get_command_line_error
from workers.console.site.commands import Advice, Commands, detect_shell

COMMANDS = Commands(Shell("sudo ", "--home /srv/ca "), "atlas")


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
    commands = Commands(detect_shell(Path(home), uid), "atlas")
    assert (commands.format("ps", "atlas"), commands.format("ps", "nas")) == (here, there)


@pytest.mark.parametrize(
    ("text", "remedy", "expected"),
    [
        ("locked: certmesh ca unlock", "", Advice("locked", "ca unlock", "atlas")),
        ("failed", "certmesh cert renew web, on pi", Advice("failed", "cert renew web", "pi")),
        ("on pi: dead: certmesh ps", "certmesh doctor, on pi", Advice("on pi: dead", "ps", "pi")),
        ("SSH on pi: old: certmesh sync", "", Advice("SSH on pi: old", "sync", "pi")),
        ("full", "free some space", Advice("full", note="free some space")),
    ],
)
def test_remedy_names_its_host(text: str, remedy: str, expected: Advice) -> None:
    assert COMMANDS.advise(text, remedy) == expected


@pytest.mark.parametrize("ending", ["ps | less", "ps $(id)", "ps and wait", "down, on atlas"])
def test_only_a_plain_command_for_the_reporting_host_can_be_copied(ending: str) -> None:
    assert not COMMANDS.advise(f"on pi: dead: certmesh {ending}").arguments


def test_commands_in_templates_exist() -> None:
    pages = "".join(path.read_text() for path in (ROOT / "workers/console").rglob("*.html"))
    lines = re.findall(r'\b(?:run|command|command_box)\("([^"]+)"', pages)
    assert "notify add" in lines
    assert not list(filter(get_command_line_error, lines))
