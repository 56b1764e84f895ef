"""`certmesh service`, run against a temporary root directory with a fake systemd.

tests/system/packaging tests the unit file against a real systemd.
"""

import os
import re
import shutil
import subprocess
import sys
import tomllib
from pathlib import Path
from types import SimpleNamespace

import pytest

from broker.cli.service.polkit import get_rule_file_path
from broker.cli.ssh.install import POLKIT_RULE
from broker.common.host import openssh, sshd
from broker.common.host.systemd import ROOT_VARIABLE
from broker.common.runtime.exit_codes import Exit
from tests.broker.cli.fake_systemd import FakeSystemdMachine
from tests.support.cli.cli_runner import COMMAND, Certmesh, CommandResult
from tests.support.cli.sample_views import membership

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="only root can change the owner of files")

UID = 12345
UNPRIVILEGED_UID = 65_534
AS_UNPRIVILEGED_USER = (
    *("setpriv", f"--reuid={UNPRIVILEGED_UID}", f"--regid={UNPRIVILEGED_UID}", "--clear-groups"),
    *("--inh-caps=+dac_read_search", "--ambient-caps=+dac_read_search"),
)
"""Command prefix to run as an unprivileged user who can still read a checkout in root's home."""


@pytest.fixture
def run_service_command(fake_systemd_machine: FakeSystemdMachine, certmesh: Certmesh) -> Certmesh:
    """Run `certmesh service` for the node home on the fake machine."""

    def run(*words: str, typed: str = "") -> CommandResult:
        return certmesh("service", *words, "--home", str(fake_systemd_machine.home), typed=typed)

    return run


def test_service_install_creates_user_home_symlink_and_unit(
    fake_systemd_machine: FakeSystemdMachine, run_service_command: Certmesh
) -> None:
    done = run_service_command("install")
    assert done.status == Exit.OK, done.err
    assert fake_systemd_machine.home.stat().st_uid == UID
    assert fake_systemd_machine.home.stat().st_mode & 0o777 == 0o700
    assert fake_systemd_machine.etc.readlink() == Path("/var/lib/certmesh")
    text = fake_systemd_machine.unit.read_text()
    assert "ExecStart=/opt/certmesh/bin/certmesh --home /var/lib/certmesh up --foreground" in text
    assert " /opt/certmesh/bin/python3 -I -m broker.cli.service.restart /var/lib/certmesh'" in text
    assert fake_systemd_machine.commands_run[-1].endswith(" enable certmesh.service")
    assert "certmesh init" in done.out


def test_service_install_chowns_root_owned_node_and_starts_it(
    fake_systemd_machine: FakeSystemdMachine, run_service_command: Certmesh
) -> None:
    fake_systemd_machine.create_node()
    assert run_service_command("install").status == Exit.OK
    assert {
        path.stat().st_uid
        for path in (fake_systemd_machine.home, *fake_systemd_machine.home.iterdir())
    } == {UID}
    assert fake_systemd_machine.commands_run[-1].endswith(" enable --now certmesh.service")


@pytest.mark.parametrize("packaged", [False, True])
def test_service_install_switches_between_timer_and_full_node(
    fake_systemd_machine: FakeSystemdMachine,
    run_service_command: Certmesh,
    monkeypatch: pytest.MonkeyPatch,
    *,
    packaged: bool,
) -> None:
    machine, timer = fake_systemd_machine, fake_systemd_machine.unit.with_suffix(".timer")
    machine.create_node()
    assert run_service_command("install").status == Exit.OK
    if packaged:
        (machine.root / "usr/lib/systemd/system").mkdir(parents=True)
        machine.unit.rename(machine.root / "usr/lib/systemd/system/certmesh.service")
    full_node = machine.files()
    monkeypatch.setattr("broker.cli.node.privileges._check_installation_readable", lambda *_: None)

    assert run_service_command("install", "--timer", "--every", "1h").status == Exit.OK
    service = machine.unit.read_text()
    assert "--home /var/lib/certmesh sync --every 3600s\n" in service
    assert {"Type=oneshot", "ProtectSystem=strict"} <= set(service.splitlines())
    assert "Restart=" not in service
    assert "OnUnitInactiveSec=2880\nRandomizedDelaySec=720\n" in timer.read_text()
    assert any(line.endswith("disable --now certmesh.service") for line in machine.commands_run)
    assert machine.commands_run[-1].endswith("enable --now certmesh.timer")
    assert run_service_command("status", "--json").body["unit"] == "certmesh.timer"

    assert (machine.home / "timer").read_text() == "3600\n"
    assert (machine.home / "timer").stat().st_uid == UID

    assert run_service_command("install").status == Exit.OK
    (machine.home / "timer").unlink()  # as the unit does when it starts
    assert machine.files() == full_node
    assert machine.commands_run[-1].endswith("enable --now certmesh.service")


def test_service_install_timer_without_systemd_prints_a_crontab_line(
    fake_systemd_machine: FakeSystemdMachine, run_service_command: Certmesh
) -> None:
    (fake_systemd_machine.root / "run/systemd/system").rmdir()
    fields = run_service_command("install", "--timer", "--json").body["line"].split()
    assert fields[0].endswith("-59/15")
    assert fields[-3:] == ["sync", "--every", "900s"]
    assert run_service_command("install", "--timer", "--every", "7m").status == Exit.USAGE
    for every, pattern in (("1h", r"\d+ \* "), ("1d", r"\d+ \d+ "), ("6h", r"\d+ \d-23/6 ")):
        line = run_service_command("install", "--timer", "--every", every, "--json").body["line"]
        assert re.match(pattern, line)


ROOT_HOOKS = """
[[hook]]
name = "web"
command = ["systemctl", "reload", "nginx"]
user = "root"
retries = 2

[[hook]]
name = "mail"
command = ["sudo", "-n", "systemctl", "restart", "postfix"]
"""
PRIVILEGED_HOOK = '[[hook]]\nname = "copy"\ncommand = ["true"]\nuser = "root"\n'


@pytest.fixture
def root_node(fake_systemd_machine: FakeSystemdMachine) -> FakeSystemdMachine:
    """A machine with polkit, and a root node that has two systemctl hooks."""
    fake_systemd_machine.create_node()
    (fake_systemd_machine.home / "certmesh.toml").write_text(ROOT_HOOKS)
    (fake_systemd_machine.root / "etc/polkit-1/rules.d").mkdir(parents=True)
    (fake_systemd_machine.tools / "state").write_text("")
    return fake_systemd_machine


def read_hooks(machine: FakeSystemdMachine) -> list[dict[str, object]]:
    return tomllib.loads((machine.home / "certmesh.toml").read_text())["hook"]


def test_service_install_converts_systemctl_hooks(
    root_node: FakeSystemdMachine, run_service_command: Certmesh
) -> None:
    before = root_node.files()
    assert "certmesh may reload nginx" in run_service_command("install", "--dry-run").out
    assert (root_node.files(), read_hooks(root_node)[0]["user"]) == (before, "root")

    assert run_service_command("install").status == Exit.OK
    assert read_hooks(root_node) == [
        {"name": "web", "command": ["systemctl", "reload", "nginx"], "retries": 2},
        {"name": "mail", "command": ["systemctl", "restart", "postfix"]},
    ]
    assert (root_node.home / "certmesh.toml").stat().st_uid == UID
    for name, unit in (("web", "nginx"), ("mail", "postfix")):
        rule = get_rule_file_path(root_node.home, name).read_text()
        assert f'["{unit}.service"]' in rule
        assert 'subject.user == "certmesh"' in rule


def test_failed_service_install_restores_hooks_and_removes_their_rules(
    root_node: FakeSystemdMachine, run_service_command: Certmesh
) -> None:
    before = root_node.files()
    root_node.fail_on_argument("enable")
    assert run_service_command("install").status == Exit.FAILED
    assert root_node.files() == before
    assert (root_node.home / "certmesh.toml").read_text() == ROOT_HOOKS


def test_service_install_lists_privileged_hooks_until_told_to_run_them_unprivileged(
    root_node: FakeSystemdMachine, run_service_command: Certmesh
) -> None:
    (root_node.home / "certmesh.toml").write_text(PRIVILEGED_HOOK)
    (root_node.home / "hooks.d/deploy").mkdir(parents=True)
    (root_node.home / "hooks.d/deploy/push").touch(0o755)
    before = root_node.files()
    for options in ((), ("--timer",), ("--dry-run",)):
        refused = run_service_command("install", "--json", *options)
        assert refused.status == Exit.CONFLICT
        items = [line.partition(":")[0] for line in refused.body["hint"].splitlines()]
        assert items == ["hook copy", "hook deploy/push"]
    assert root_node.files() == before
    assert run_service_command("install", "--unprivileged-hooks").status == Exit.OK
    assert read_hooks(root_node) == [{"name": "copy", "command": ["true"]}]


@pytest.mark.parametrize("command", ["/root/reload.sh", "sudo nginx", "systemctl reload nginx"])
def test_service_install_refuses_hook_that_the_sandbox_or_missing_polkit_would_stop(
    root_node: FakeSystemdMachine, run_service_command: Certmesh, command: str
) -> None:
    (root_node.root / "etc/polkit-1/rules.d").rmdir()
    text = f'[[hook]]\nname = "web"\ncommand = {command.split()}\n'
    (root_node.home / "certmesh.toml").write_text(text)
    refused = run_service_command("install", "--unprivileged-hooks")
    assert (refused.status, root_node.unit.exists()) == (Exit.CONFLICT, False)
    assert "hook web: " in refused.err


def test_service_install_lets_the_unit_keep_ssh_certificates_current(
    root_node: FakeSystemdMachine, run_service_command: Certmesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    live = root_node.root / "etc/ssh/certmesh/live"
    live.mkdir(parents=True)
    server = SimpleNamespace(unit="ssh.service", pid_file="")
    monkeypatch.setattr(sshd, "find", lambda _pid_file: None)
    setup = SimpleNamespace(home=os.path.realpath(root_node.home), server=server)
    monkeypatch.setattr(openssh, "load_ssh_setup", lambda: setup)
    monkeypatch.setattr(openssh, "LIVE_DIR", live)
    monkeypatch.setattr(openssh, "LOCK_FILE", live / ".lock")
    assert run_service_command("install").status == Exit.OK
    assert live.stat().st_uid == UID
    assert "ReadWritePaths=" in Path(f"{root_node.unit}.d/50-ssh.conf").read_text()
    assert '"ssh.service"' in get_rule_file_path(root_node.home, POLKIT_RULE).read_text()


@pytest.mark.skipif(not shutil.which("systemctl"), reason="the hook needs systemctl")
def test_service_install_grants_nothing_from_settings_that_the_node_could_write(
    root_node: FakeSystemdMachine, run_service_command: Certmesh
) -> None:
    (root_node.tools / "account").touch()
    (root_node.home / "certmesh.toml").write_text(ROOT_HOOKS.partition("user =")[0])
    os.chown(root_node.home, UID, UID)
    assert run_service_command("install").status == Exit.OK
    assert not list((root_node.root / "etc/polkit-1/rules.d").iterdir())


def test_service_install_dry_run_lists_steps_and_changes_nothing(
    fake_systemd_machine: FakeSystemdMachine, run_service_command: Certmesh
) -> None:
    before = fake_systemd_machine.files()
    done = run_service_command("install", "--dry-run")
    assert done.status == Exit.OK
    commands = ("systemd-sysusers --inline", "daemon-reload", "enable certmesh.service")
    for word in (*commands, "/var/lib/certmesh", "/etc/certmesh", "write "):
        assert word in done.out
    assert "NoNewPrivileges=yes" in done.out
    assert fake_systemd_machine.files() == before
    assert fake_systemd_machine.commands_run == []


@pytest.mark.parametrize("word", ["--inline", "daemon-reload", "enable"])
def test_service_install_failure_rolls_back_earlier_steps(
    fake_systemd_machine: FakeSystemdMachine, run_service_command: Certmesh, word: str
) -> None:
    fake_systemd_machine.create_node()
    before = fake_systemd_machine.files()
    fake_systemd_machine.fail_on_argument(word)
    done = run_service_command("install")
    assert done.status == Exit.FAILED
    assert f"refused: {word}" in done.err
    assert fake_systemd_machine.files() == before
    assert fake_systemd_machine.home.stat().st_uid == 0
    assert not (fake_systemd_machine.tools / "account").exists()


def test_service_install_without_systemd_suggests_foreground_mode(
    fake_systemd_machine: FakeSystemdMachine, run_service_command: Certmesh
) -> None:
    (fake_systemd_machine.root / "run/systemd/system").rmdir()
    done = run_service_command("install")
    assert done.status == Exit.UNREACHABLE
    assert "up --foreground" in done.err
    assert fake_systemd_machine.commands_run == []


def test_service_install_rejects_executable_in_user_home_directory(
    fake_systemd_machine: FakeSystemdMachine,
    run_service_command: Certmesh,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The unit would fail at every boot, with an error only in the systemd journal."""
    hidden = fake_systemd_machine.root / "home/alice/venv/bin"
    hidden.parent.mkdir(parents=True)
    fake_systemd_machine.tools.rename(hidden)
    fake_systemd_machine.tools = hidden
    monkeypatch.setenv("PATH", f"{hidden}:/usr/bin:/bin")
    monkeypatch.setattr(sys, "executable", str(hidden / "python3"))
    done = run_service_command("install")
    assert done.status == Exit.SETTINGS
    assert "/home/alice/venv/bin" in done.err
    assert "/opt" in done.err
    assert fake_systemd_machine.commands_run == []


def test_service_install_rejects_node_home_owned_by_another_user(
    fake_systemd_machine: FakeSystemdMachine, run_service_command: Certmesh
) -> None:
    fake_systemd_machine.create_node()
    os.chown(fake_systemd_machine.home, UID + 1, UID + 1)
    done = run_service_command("install")
    assert done.status == Exit.CONFLICT
    assert fake_systemd_machine.home.stat().st_uid == UID + 1
    assert not fake_systemd_machine.unit.exists()


def test_service_install_rejects_second_node_with_same_directory_name(
    fake_systemd_machine: FakeSystemdMachine, certmesh: Certmesh
) -> None:
    """Both nodes would get the same unit name, so the second would replace the first."""
    for directory, status in (("srv/lab", Exit.OK), ("opt/lab", Exit.CONFLICT)):
        done = certmesh("service", "install", "--home", str(fake_systemd_machine.root / directory))
        assert done.status == status, done.err
    assert (fake_systemd_machine.unit.parent / "certmesh-lab.service").exists()
    assert not fake_systemd_machine.etc.exists()


def test_service_uninstall_keeps_node_data(
    fake_systemd_machine: FakeSystemdMachine, run_service_command: Certmesh
) -> None:
    fake_systemd_machine.create_node()
    run_service_command("install")
    rules = fake_systemd_machine.root / "etc/polkit-1/rules.d"
    rules.mkdir(parents=True)
    others = get_rule_file_path(Path("/var/lib/certmesh-lab"), "web")
    for rule in (get_rule_file_path(Path("/var/lib/certmesh"), "web"), others):
        rule.touch()
    assert run_service_command("uninstall").status == Exit.OK
    assert len(list(rules.iterdir())) == 2, "the node's hooks still run as the same user"
    assert (fake_systemd_machine.home / "membership.json").exists()
    assert not fake_systemd_machine.unit.exists()
    assert not os.path.lexists(fake_systemd_machine.etc)
    assert any(
        line.endswith("disable --now certmesh.service")
        for line in fake_systemd_machine.commands_run
    )
    assert run_service_command("status").status == Exit.ATTENTION
    run_service_command("uninstall", "--purge", "--yes", "--mesh", membership().mesh_name)
    assert list(rules.iterdir()) == [others]


def test_service_uninstall_purge_requires_mesh_name_even_with_yes(
    fake_systemd_machine: FakeSystemdMachine, run_service_command: Certmesh
) -> None:
    fake_systemd_machine.create_node()
    run_service_command("install")
    name = membership().mesh_name
    assert run_service_command("uninstall", "--purge", "--yes").status == Exit.USAGE
    assert (
        run_service_command("uninstall", "--purge", "--yes", "--mesh", "other").status
        == Exit.CONFLICT
    )
    assert fake_systemd_machine.unit.exists()
    assert run_service_command("uninstall", "--purge", "--yes", "--mesh", name).status == Exit.OK
    assert not fake_systemd_machine.home.exists()


def test_service_uninstall_purge_rejects_directory_that_is_not_a_node(
    fake_systemd_machine: FakeSystemdMachine, run_service_command: Certmesh
) -> None:
    fake_systemd_machine.home.mkdir()
    (fake_systemd_machine.home / "photos").mkdir()
    assert run_service_command("uninstall", "--purge", "--yes").status == Exit.CONFLICT
    assert (fake_systemd_machine.home / "photos").exists()


def test_service_status_reports_systemd_state(
    fake_systemd_machine: FakeSystemdMachine, run_service_command: Certmesh
) -> None:
    fake_systemd_machine.create_node()
    run_service_command("install")
    result = run_service_command("status", "--json")
    assert result.status == Exit.OK
    assert result.body["state"] == "active"
    assert result.body["at_boot"] == "enabled"


@pytest.mark.long
def test_service_install_as_non_root_creates_systemd_user_unit(
    fake_systemd_machine: FakeSystemdMachine,
) -> None:
    user_home = fake_systemd_machine.root / "home/ann"
    unit = user_home / ".config/systemd/user/certmesh.service"
    user_home.mkdir(parents=True)
    for path in (user_home, fake_systemd_machine.tools):
        os.chown(path, UNPRIVILEGED_UID, UNPRIVILEGED_UID)

    def run_service_as_user(*words: str, **environ: str) -> str:
        known = {name: os.environ[name] for name in ("PATH", ROOT_VARIABLE)}
        return subprocess.run(
            [*AS_UNPRIVILEGED_USER, *COMMAND, "service", *words],
            env={**known, "HOME": str(user_home), "USER": "ann", **environ},
            cwd="/",
            check=True,
            stdout=subprocess.PIPE,
            text=True,
        ).stdout

    before = fake_systemd_machine.files()
    elsewhere = run_service_as_user("install", "--dry-run", XDG_CONFIG_HOME="/srv/ann")
    assert "would write /srv/ann/systemd/user/certmesh.service" in elsewhere
    assert fake_systemd_machine.files() == before

    run_service_as_user("install")
    program = Path(COMMAND[0]).with_name("certmesh")
    home = "/home/ann/.local/state/certmesh"
    assert f"\nExecStart={program} --home {home} up --foreground\n" in unit.read_text()
    assert "\nWantedBy=default.target\n" in unit.read_text()
    assert "User=" not in unit.read_text()
    assert (
        f"systemctl --user --root={fake_systemd_machine.root} enable certmesh.service"
        in fake_systemd_machine.commands_run
    )

    run_service_as_user("uninstall")
    assert not unit.exists()
    assert fake_systemd_machine.files() - before == {
        str(p.relative_to(fake_systemd_machine.root)) for p in unit.parents[:3]
    }


@pytest.mark.parametrize(
    ("state", "expected"),
    [
        ("ActiveState=failed Result=exit-code ExecMainStatus=78", "(exit status 78) the disk is"),
        ("ActiveState=activating SubState=auto-restart Result=oom-kill", "(oom-kill) the disk is"),
        ("ActiveState=active SubState=running Result=success", "did not start"),
    ],
)
def test_up_stops_waiting_and_shows_the_journal_only_if_the_unit_failed(
    fake_systemd_machine: FakeSystemdMachine,
    run_service_command: Certmesh,
    certmesh: Certmesh,
    state: str,
    expected: str,
) -> None:
    assert run_service_command("install").status == Exit.OK
    (fake_systemd_machine.home / "certmesh.toml").write_text("node.name = 'atlas'\n")
    (fake_systemd_machine.tools / "state").write_text(state.replace(" ", "\n"))
    os.chown(fake_systemd_machine.home, 0, 0)  # or this process would switch to the node's user
    result = certmesh("up", "--home", str(fake_systemd_machine.home), "--timeout", "100ms")
    assert result.status == Exit.FAILED
    assert expected in " ".join(result.err.split())
