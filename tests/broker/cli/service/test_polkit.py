"""Polkit rules that let an unprivileged node's hook run one systemctl verb on given units.

tests/system/packaging tests the rules against a real polkit and systemd.
"""

import os
import shutil
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from pathlib import Path
from unittest.mock import Mock

import pytest

from broker.cli.node.privileges import switch_to_home_owner_temporarily
from broker.cli.service import hook_problems, polkit
from broker.cli.service.polkit import (
    PolkitGrant,
    check_hook_can_run_as_user,
    find_polkit_grant_for_command,
    get_rule_file_path,
    list_rule_files,
)
from broker.cli.ssh import install
from broker.common.errors import ConflictError
from broker.common.host import distro, sshd
from broker.common.host.systemd import ROOT_VARIABLE
from broker.common.runtime.exit_codes import Exit
from broker.common.runtime.paths import Paths
from broker.common.sentences import Command
from broker.common.settings.sections import Settings
from broker.common.settings.users import UserAccountSettings
from tests.support.cli.cli_runner import Certmesh

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="switching users requires root")
NOBODY = 65_534
RELOAD = ("--", "systemctl", "reload", "nginx")


@pytest.fixture
def polkit_rules_dir(paths: Paths, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A temporary polkit rules directory, for a node owned by the user `nobody`."""
    rules_dir = tmp_path / "etc/polkit-1/rules.d"
    rules_dir.mkdir(parents=True)
    paths.settings.write_text("")
    for path in (paths.home, paths.settings):
        os.chown(path, NOBODY, NOBODY)
    monkeypatch.setenv(ROOT_VARIABLE, str(tmp_path))
    monkeypatch.setattr("sys.executable", "/bin/sh")
    monkeypatch.setattr("broker.__file__", "/bin/sh")
    return rules_dir


@pytest.mark.skipif(not shutil.which("systemctl"), reason="the hook needs systemctl")
def test_hook_add_creates_polkit_rule_and_hook_remove_deletes_it(
    paths: Paths, polkit_rules_dir: Path, certmesh: Certmesh
) -> None:
    result = certmesh("hook", "add", "web", *RELOAD)
    assert (result.status, result.err) == (Exit.OK, "nobody may reload nginx.service\n")
    (rule,) = polkit_rules_dir.iterdir()
    assert [rule] == list_rule_files(paths.home)
    text = rule.read_text()
    for needed in ('"reload"', '"nginx.service"', 'subject.user == "nobody"'):
        assert needed in text
    assert (rule.stat().st_uid, rule.stat().st_mode & 0o777) == (0, 0o644)
    assert certmesh("hook", "remove", "web", "--yes").status == Exit.OK
    assert not list(polkit_rules_dir.iterdir())


def test_hook_dry_run_does_not_change_polkit_rules(
    polkit_rules_dir: Path, certmesh: Certmesh
) -> None:
    certmesh("hook", "add", "web", "--dry-run", *RELOAD)
    assert not list(polkit_rules_dir.iterdir())
    certmesh("hook", "add", "web", *RELOAD)
    certmesh("hook", "remove", "web", "--dry-run")
    assert len(list(polkit_rules_dir.iterdir())) == 1


def test_hook_allow_creates_rule_for_existing_hook_after_confirmation(
    paths: Paths, polkit_rules_dir: Path, certmesh: Certmesh
) -> None:
    """The node's user can edit the settings, so root must confirm what is granted."""
    command = '["/usr/bin/systemctl", "kill", "--signal=HUP", "app"]'
    paths.settings.write_text(f'[[hook]]\nname = "app"\ncommand = {command}\n')
    assert certmesh("hook", "allow", "app").status == Exit.USAGE, "confirmation is required"
    assert not list(polkit_rules_dir.iterdir())
    expected = {"name": "app", "verb": "kill", "units": ["app.service"]}
    result = certmesh("hook", "allow", "app", "--json", "--yes")
    assert result.body == {"schema": "certmesh.hook-allow/1", **expected}
    assert len(list(polkit_rules_dir.iterdir())) == 1
    assert certmesh("hook", "allow", "none").status == Exit.FAILED


def test_hook_add_without_root_or_polkit_succeeds_with_warning(
    polkit_rules_dir: Path, certmesh: Certmesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    polkit_rules_dir.rmdir()
    result = certmesh("hook", "add", "one", *RELOAD)
    assert result.status == Exit.OK
    assert distro.format_install_hint("polkit") in result.err
    monkeypatch.setattr(
        "broker.cli.service.polkit.run_as_root_if_started_as_root", lambda: nullcontext(False)
    )
    result = certmesh("hook", "add", "two", *RELOAD)
    assert result.status == Exit.OK
    assert "hook allow two" in result.err
    assert certmesh("hook", "allow", "two", "--yes").status == Exit.REFUSED
    assert "sudo rm -f" in certmesh("hook", "remove", "two").err


def test_hook_add_reports_polkit_too_old_for_rules(
    polkit_rules_dir: Path, certmesh: Certmesh
) -> None:
    """Ubuntu 22.04 ships a polkit version that does not support JavaScript rules."""
    polkit_rules_dir.rmdir()
    (polkit_rules_dir.parent / "localauthority").mkdir()
    result = certmesh("hook", "add", "one", *RELOAD)
    assert result.status == Exit.OK
    assert "older than 0.106" in result.err
    assert "install" not in result.err


def test_old_polkit_gets_no_advice_that_cannot_help(polkit_rules_dir, monkeypatch, tmp_path):
    polkit_rules_dir.rmdir()
    (polkit_rules_dir.parent / "localauthority").mkdir()
    monkeypatch.setattr(polkit, "is_denied", lambda _grant: True)
    ctx = Mock(home=tmp_path, format_command=Command)
    hook = Mock(command=("systemctl", "reload", "nginx"))
    hook.name = "web"
    assert "path unit" in str(hook_problems.find_missing_permission(ctx, ctx.settings, hook).hint)
    found = Mock(endpoints=[None], daemon=Mock(unit="ssh.service"))
    for greeting, warnings in ((b"SSH-2.0-OpenSSH_8.4p1", 0), (b"SSH-2.0-OpenSSH_10.0p2", 1)):
        monkeypatch.setattr(sshd, "read_greeting", Mock(return_value=greeting))
        install._allow_node_user_to_reload_sshd(ctx, found)
        assert ctx.screen.warn.call_count == warnings


def test_hook_add_warns_if_no_rule_can_be_made_for_command(
    polkit_rules_dir: Path, certmesh: Certmesh
) -> None:
    result = certmesh("hook", "add", "odd", "--", "systemctl", "isolate", "rescue.target")
    assert result.status == Exit.OK
    assert "cannot create a polkit rule for this command: systemctl isolate" in result.err
    assert not list(polkit_rules_dir.iterdir())


def test_rule_file_name_is_unique_per_resolved_node_home(tmp_path: Path) -> None:
    one, other, link = tmp_path / "a/certmesh", tmp_path / "b/certmesh", tmp_path / "certmesh"
    link.symlink_to(one)
    files = {get_rule_file_path(home, "web") for home in (one, other, link)}
    assert len(files) == 2


def test_systemctl_hook_for_root_gets_a_rule_instead_on_unprivileged_node(
    paths: Paths, polkit_rules_dir: Path, certmesh: Certmesh
) -> None:
    assert certmesh("hook", "add", "web", "--user", "root", *RELOAD).status == Exit.OK
    assert "user" not in paths.settings.read_text()
    assert len(list(polkit_rules_dir.iterdir())) == 1


def test_hook_for_another_user_is_rejected_on_unprivileged_node(
    paths: Paths, polkit_rules_dir: Path, certmesh: Certmesh
) -> None:
    result = certmesh("hook", "add", "web", "--user", "root", "--", "true")
    assert result.status == Exit.CONFLICT
    assert "run as nobody" in result.err
    assert not paths.settings.read_text()
    assert not list(polkit_rules_dir.iterdir())
    with _run_as_user_nobody(paths):
        check_hook_can_run_as_user(Settings(), "nobody")
        with pytest.raises(ConflictError):
            check_hook_can_run_as_user(Settings(), "root")
    check_hook_can_run_as_user(Settings(), "nobody")


@pytest.mark.parametrize(
    ("command", "told"),
    [
        ("systemctl reload nginx", ("reload", ("nginx",))),
        ("/bin/systemctl --no-block restart a@1.service", ("restart", ("a@1.service",))),
        ("systemctl reload nginx haproxy", ("reload", ("nginx", "haproxy"))),
        ("systemctl kill -s HUP app", ("kill", ("app",))),
        ("systemctl kill --signal HUP app", ("kill", ("app",))),
        ("systemctl --user reload nginx", None),
        ("nginx reload now", None),
    ],
)
def test_polkit_grant_takes_verb_and_units_from_the_systemctl_command(
    command: str, told: tuple[str, tuple[str, ...]] | None, polkit_rules_dir: Path, paths: Paths
) -> None:
    assert polkit_rules_dir.is_dir()
    assert find_polkit_grant_for_command(Settings(), command.split()) is None, "root needs no grant"
    with _run_as_user_nobody(paths):
        assert find_polkit_grant_for_command(Settings(), command.split()) == (
            PolkitGrant("nobody", *told) if told else None
        )
    users = Settings(users=UserAccountSettings(renewal="certmesh"))
    assert find_polkit_grant_for_command(users, command.split()) == (
        PolkitGrant("certmesh", *told) if told else None
    )


@pytest.mark.parametrize("command", ["poweroff", "stop certmesh", "reload", "reload --signal HUP"])
def test_required_grant_rejects_unsupported_systemctl_commands(
    command: str, polkit_rules_dir: Path, paths: Paths
) -> None:
    assert polkit_rules_dir.is_dir()
    with _run_as_user_nobody(paths), pytest.raises(ConflictError):
        find_polkit_grant_for_command(Settings(), ["systemctl", *command.split()])


@contextmanager
def _run_as_user_nobody(paths: Paths) -> Iterator[None]:
    with switch_to_home_owner_temporarily(paths.home):
        yield
