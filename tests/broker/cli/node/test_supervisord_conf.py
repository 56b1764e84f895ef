"""Generating a node's supervisord.conf from its settings, and leaving hand-edited ones alone."""

import configparser
import shlex
import subprocess
import sys

import pytest
from msgspec.structs import replace
from supervisor.options import ServerOptions

from broker.cli.node import supervisord_conf
from broker.cli.node.supervisord_conf import (
    GENERATED_MARKER,
    render_supervisord_conf,
    write_supervisord_conf,
)
from broker.common.errors import SettingsError
from broker.common.runtime.exit_codes import Exit
from broker.common.runtime.paths import Paths, resolve_node_paths
from broker.common.settings.loading import load_settings, parse_settings
from broker.common.settings.sections import (
    NodeSettings,
    NotifySettings,
    Settings,
    WorkerPoolSettings,
)
from tests.broker.cli.fake_supervisord import ANSWERS, run_fake_supervisord
from tests.support.cli.cli_runner import Certmesh


def render_and_parse_supervisord_conf(settings: Settings) -> configparser.RawConfigParser:
    """Render supervisord.conf for these settings and parse it."""
    table = configparser.RawConfigParser(inline_comment_prefixes=(";",))
    table.read_string(render_supervisord_conf(settings))
    return table


def test_optional_programs_are_omitted_by_default() -> None:
    table = render_and_parse_supervisord_conf(Settings())
    assert not table.has_section("program:remote-renewal")
    for name in ("acme", "announcer", "notify", "validator"):  # they may be needed later
        assert table.get(f"program:{name}", "autostart") == "false"
    assert table.get("program:renewal", "numprocs") == "1"
    # The workers that renew other members.
    assert table.get("program:renewal-more", "numprocs") == "1"
    assert not table.has_option("program:gateway", "numprocs")


def test_pool_settings_set_process_counts_names_and_log_files() -> None:
    table = render_and_parse_supervisord_conf(
        Settings(pool=WorkerPoolSettings(renewal=4, gateway=3, remote_renewal=2))
    )
    assert table.get("program:renewal", "numprocs") == "1"
    for name, part, count in (
        ("renewal", "renewal-more", "3"),
        ("gateway", "gateway", "3"),
        ("remote-renewal", "remote-renewal", "2"),
    ):
        section = f"program:{part}"
        numbered = f"{name}-%(process_num)d"
        assert table.get(section, "numprocs") == count
        assert table.get(section, "process_name") == numbered
        assert table.get(section, "stdout_logfile") == f"%(here)s/log/{numbered}.log"


def test_notify_program_is_added_if_target_is_configured() -> None:
    notifying = replace(Settings(), notify=NotifySettings(ntfy="https://ntfy.example/mesh"))
    assert render_and_parse_supervisord_conf(notifying).has_section("program:notify")


def test_pool_settings_change_only_scaled_programs() -> None:
    usual, scaled = (
        render_and_parse_supervisord_conf(Settings()),
        render_and_parse_supervisord_conf(Settings(pool=WorkerPoolSettings(renewal=9, gateway=2))),
    )
    assert usual.sections() == scaled.sections()
    for section in usual.sections():
        if section not in {"program:renewal-more", "program:gateway"}:
            assert usual.items(section) == scaled.items(section)


@pytest.mark.parametrize("pool", [{"renewal": 0}, {"gateway": 33}, {"workers": 2}])
def test_invalid_pool_settings_are_rejected(pool: dict[str, int]) -> None:
    with pytest.raises(SettingsError):
        parse_settings({"pool": pool}, "certmesh.toml")


def test_generated_conf_is_rewritten_only_when_settings_change(paths: Paths) -> None:
    assert write_supervisord_conf(paths, Settings())
    assert paths.supervisord.read_text().startswith(GENERATED_MARKER)
    assert not write_supervisord_conf(paths, Settings())
    assert write_supervisord_conf(paths, Settings(pool=WorkerPoolSettings(renewal=3)))
    assert "numprocs=2\nnumprocs_start=1" in paths.supervisord.read_text()


def test_conf_without_generated_marker_is_not_overwritten(paths: Paths) -> None:
    write_supervisord_conf(paths, Settings())
    own = paths.supervisord.read_text().removeprefix(GENERATED_MARKER)
    paths.supervisord.write_text(own)
    assert not write_supervisord_conf(paths, Settings(pool=WorkerPoolSettings(renewal=3)))
    assert paths.supervisord.read_text() == own


@pytest.mark.long
def test_up_command_applies_conf_written_by_interrupted_command(
    member_home: Paths, certmesh: Certmesh
) -> None:
    write_supervisord_conf(member_home, load_settings(member_home.settings))
    with run_fake_supervisord(member_home.supervisor_socket) as called:
        result = certmesh("up", "--no-wait")
    assert result.status == Exit.OK
    assert "to match certmesh.toml: renewal" in result.err
    assert "supervisor.addProcessGroup" in called


def test_up_command_in_foreground_is_rejected_if_node_is_running(
    member_home: Paths, certmesh: Certmesh
) -> None:
    with run_fake_supervisord(member_home.supervisor_socket):
        result = certmesh("up", "--foreground")
    assert result.status == Exit.CONFLICT
    assert "already running" in result.err


def test_reload_is_rejected_if_node_runs_different_release(
    member_home: Paths, certmesh: Certmesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Programs from different releases may be incompatible, so all must restart together."""
    write_supervisord_conf(member_home, load_settings(member_home.settings))
    monkeypatch.setitem(ANSWERS, "supervisor.getIdentification", "0.0.1")
    with run_fake_supervisord(member_home.supervisor_socket) as called:
        result = certmesh("reload")
    assert result.status == Exit.CONFLICT
    assert "up" in result.err
    assert "supervisor.reloadConfig" not in called


def test_up_command_does_not_reload_hand_written_conf(
    member_home: Paths, certmesh: Certmesh
) -> None:
    member_home.supervisord.write_text("[supervisord]\n")
    with run_fake_supervisord(member_home.supervisor_socket) as called:
        assert certmesh("up", "--no-wait").status == Exit.OK
    assert "supervisor.reloadConfig" not in called


def test_missing_programs_lists_programs_absent_from_hand_written_conf(paths: Paths) -> None:
    notifying = replace(Settings(), notify=NotifySettings(ntfy="https://ntfy.example/mesh"))
    custom = render_supervisord_conf(Settings()).removeprefix(GENERATED_MARKER)
    paths.supervisord.write_text(custom.replace("[program:notify]", "[program:other]"))
    assert supervisord_conf.find_missing_programs(paths, Settings()) == ()
    assert supervisord_conf.find_missing_programs(paths, notifying) == ("notify",)
    paths.supervisord.write_text(render_supervisord_conf(Settings()))
    assert supervisord_conf.find_missing_programs(paths, notifying) == ()


@pytest.mark.parametrize("name", ["My Node", "100%", "50 % off", 'it\'s "mine"', "für (uns)"])
def test_conf_handles_spaces_quotes_and_percent_signs_in_home_path(paths: Paths, name: str) -> None:
    home = paths.home / name
    home.mkdir()
    (home / "log").mkdir()
    (home / "run").mkdir()
    assert write_supervisord_conf(
        resolve_node_paths(home / "certmesh.toml", Settings()), Settings()
    )
    options = ServerOptions()
    options.here = str(home)
    read = options.read_config(str(home / "supervisord.conf"))
    programs = [
        program for group in read.process_group_configs for program in group.process_configs
    ]
    assert len(programs) > 8
    for program in programs:
        assert shlex.split(program.command)[-1] == str(home / "certmesh.toml")
        assert program.directory == str(home)
        assert program.stdout_logfile in (None, str(home / "log" / f"{program.name}.log"))
    assert read.logfile == str(home / "log" / "supervisord.log")
    assert read.pidfile == str(home / "run" / "supervisord.pid")
    assert [server["file"] for server in read.server_configs] == [
        str(home / "run" / "supervisor.sock")
    ]


def test_home_path_with_comment_character_is_rejected(paths: Paths) -> None:
    home = paths.home / "a ;b"
    home.mkdir()
    with pytest.raises(SettingsError, match="cannot be used in"):
        write_supervisord_conf(resolve_node_paths(home / "certmesh.toml", Settings()), Settings())


def test_conf_uses_run_dir_setting_for_socket_and_pid_file() -> None:
    table = render_supervisord_conf(Settings(node=NodeSettings(run_dir="/run/100%/")))
    places = [line for line in table.splitlines() if "supervisor.sock" in line or "pid=" in line]
    assert "%(here)s/run/" not in table
    assert len(places) >= 2
    assert all("/run/100%%/supervisor" in line for line in table.splitlines() if "run/" in line)
    assert "%(here)s/run/" in render_supervisord_conf(Settings())


def test_announcer_is_not_imported_into_the_shared_heap() -> None:
    script = (
        "import sys; from workers.shared.supervisord.preload import PreloadedPrograms; "
        "assert PreloadedPrograms.load(sys.stdin.read()).programs; print(*sys.modules)"
    )
    config = supervisord_conf.render_supervisord_conf(Settings())
    modules = subprocess.check_output([sys.executable, "-c", script], input=config, text=True)
    assert ("workers.announcer" in modules, "broker.common.mdns" in modules) == (False, False)
