"""A settings file that links into a directory which the unit's sandbox hides."""

import os
from pathlib import Path

import pytest

from broker.cli.node import settings_link
from broker.cli.node.supervisor import Supervisor
from broker.common.runtime.exit_codes import Exit
from tests.support.cli.cli_runner import Certmesh


@pytest.mark.parametrize("source", ["/systemd/inaccessible/dir", "/systemd-private-1-certmesh/tmp"])
def test_hidden_link_fails_doctor_and_changes_nothing(
    home: Path, certmesh: Certmesh, monkeypatch: pytest.MonkeyPatch, source: str
) -> None:
    target = home.resolve() / "dotfiles/certmesh.toml"
    target.parent.mkdir()
    target.write_text("node.name = 'atlas'\n")
    (home / "certmesh.toml").unlink(missing_ok=True)
    (home / "certmesh.toml").symlink_to(target)
    monkeypatch.setattr(Supervisor, "pid", lambda _: os.getpid())
    monkeypatch.setattr(Supervisor, "list_programs", lambda _: ())
    options = ("--home", str(home), "--json")

    def get_settings_state() -> object:
        findings = certmesh("doctor", *options).body["findings"]
        return next(finding["state"] for finding in findings if finding["check"] == "settings")

    assert get_settings_state() == "ok"
    mounts = [("/", "/"), (str(target.parent), source)]
    monkeypatch.setattr(settings_link, "_read_mounts", lambda _: mounts)
    assert get_settings_state() == "fail"
    for command in (("config", "set", "listen.per_source", "65"), ("reload",), ("restart",)):
        refused = certmesh(*command, *options)
        assert refused.status == Exit.SETTINGS
        assert str(target) in refused.body["hint"]
    assert target.read_text() == "node.name = 'atlas'\n"
