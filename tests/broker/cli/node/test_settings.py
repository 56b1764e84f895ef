"""`config` and `hook`: reading and changing the settings file."""

import json
import re
import tomllib
from pathlib import Path

import msgspec
import pytest

from broker.common.runtime.exit_codes import Exit
from broker.common.runtime.paths import Paths
from broker.common.settings.loading import parse_settings
from broker.common.settings.sections import Settings
from broker.wire.console_api import HookListEntry, HookRun, HookRunsView, HooksView, IgnoredHookFile
from tests.support.cli.cli_runner import Certmesh
from tests.support.cli.fake_console import FakeConsole
from tests.support.cli.sample_views import NOW


def test_config_show_reports_origin_of_each_setting(
    paths: Paths, certmesh: Certmesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("CERTMESH_LOG_LEVEL", "debug")
    shown = certmesh("config", "show", "--json").body["settings"]
    assert shown["log.level"] == {"value": "debug", "origin": "CERTMESH_LOG_LEVEL"}
    assert shown["node.name"] == {"value": "atlas", "origin": str(paths.settings)}
    assert shown["policy.leaf_lifetime"] == {"value": "30d", "origin": "default"}
    lines = certmesh("config", "show").out.splitlines()
    assert 'log.level = "debug"' in lines
    with_origin = certmesh("config", "show", "log", "--origin", "--setting", "log.format=json")
    assert with_origin.out.splitlines() == [
        'environment  log.level = "debug"',
        '--setting    log.format = "json"',
    ]


def test_config_precedence_is_option_environment_file_default(
    paths: Paths, certmesh: Certmesh, monkeypatch: pytest.MonkeyPatch
) -> None:

    def effective_log_level(*args: str) -> str:
        value = certmesh("config", "show", "--json", *args).body["settings"]["log.level"]["value"]
        return str(value)

    paths.settings.write_text('[log]\nlevel = "warning"\n')
    monkeypatch.setenv("CERTMESH_LOG_LEVEL", "debug")
    assert effective_log_level("--setting", "log.level=error") == "error"
    assert effective_log_level() == "debug"
    monkeypatch.delenv("CERTMESH_LOG_LEVEL")
    assert effective_log_level() == "warning"
    paths.settings.write_text("")
    assert effective_log_level() == "info"


def test_config_validate_checks_override_without_writing_file(
    paths: Paths, certmesh: Certmesh
) -> None:
    before = paths.settings.read_bytes()
    assert certmesh("config", "validate", "--setting", "log.level=loud").status == Exit.SETTINGS
    assert certmesh("config", "validate", "--setting", "log.level=debug").status == Exit.OK
    assert paths.settings.read_bytes() == before


def test_config_init_writes_all_defaults_as_comments(home: Path, certmesh: Certmesh) -> None:
    assert certmesh("config", "init").status == Exit.OK
    text = (home / "certmesh.toml").read_text()
    plain = Settings()
    assert parse_settings(tomllib.loads(text), "as written") == plain
    uncommented = re.sub(r"^# (?=\S+ = |\[)", "", text, flags=re.MULTILINE)
    parsed = parse_settings(tomllib.loads(uncommented), "woken")
    assert [hook.name for hook in parsed.hook] == ["nginx"]
    assert msgspec.structs.replace(parsed, hook=()) == plain
    assert certmesh("config", "init").status == Exit.OK
    assert (home / "certmesh.toml").read_text() == text
    (home / "certmesh.toml").write_text("# mine\n")
    assert certmesh("config", "init").status == Exit.CONFLICT
    assert (home / "certmesh.toml").read_text() == "# mine\n"


def test_config_show_output_round_trips_as_settings_file(paths: Paths, certmesh: Certmesh) -> None:
    assert paths.settings.exists()
    shown = certmesh("config", "show").out
    paths.settings.write_text(shown)
    assert certmesh("config", "show").out == shown
    assert certmesh("config", "validate").status == Exit.OK


def test_config_validate_error_names_invalid_value(paths: Paths, certmesh: Certmesh) -> None:
    paths.settings.write_text('[renewal]\ncheck_every = "soon"\n')
    result = certmesh("config", "validate")
    assert result.status == Exit.SETTINGS
    assert "soon" in result.err


def test_config_schema_includes_settings_sections(certmesh: Certmesh) -> None:
    schema = json.loads(certmesh("config", "schema").out)
    sections = schema["$defs"]["Settings"]["properties"]
    assert {"node", "listen", "hook", "renewal"} <= set(sections)
    assert certmesh("config", "schema", "--json").body["json_schema"] == schema


def test_config_path_works_without_node(certmesh: Certmesh) -> None:
    assert certmesh("config", "path").out.endswith("/certmesh.toml\n")
    assert certmesh("config", "path", "--json").body["exists"] is False


def test_hook_add_stores_command_as_unmodified_argument_list(
    paths: Paths, certmesh: Certmesh
) -> None:
    args = ("hook", "add", "nginx", "--event", "renewed", "--timeout", "90s")
    paths.settings.chmod(0o600)
    result = certmesh(*args, "--", "systemctl", "reload", "--quiet", "nginx; rm -rf /")
    assert result.status == Exit.OK
    assert tomllib.loads(paths.settings.read_text())["hook"] == [
        {
            "name": "nginx",
            "command": ["systemctl", "reload", "--quiet", "nginx; rm -rf /"],
            "event": ["renewed"],
            "timeout": "90s",
        }
    ]
    assert paths.settings.stat().st_mode & 0o777 == 0o600


def test_hook_add_rejects_duplicate_name(paths: Paths, certmesh: Certmesh) -> None:
    certmesh("hook", "add", "nginx", "--", "true")
    before = paths.settings.read_bytes()
    assert certmesh("hook", "add", "nginx", "--", "false").status == Exit.CONFLICT
    assert paths.settings.read_bytes() == before


def test_hook_add_with_invalid_options_leaves_file_unchanged(
    paths: Paths, certmesh: Certmesh
) -> None:
    paths.settings.write_text('[[hook]]\nname = "a"\ncommand = ["b"]\n')
    before = paths.settings.read_bytes()
    assert certmesh("hook", "add", "c", "--retries", "11", "--", "true").status == Exit.USAGE
    assert certmesh("hook", "add", "c").status == Exit.USAGE
    assert certmesh("hook", "add", "c", "--event", "never", "--", "x").status == Exit.USAGE
    assert paths.settings.read_bytes() == before


def test_hook_add_makes_relative_script_path_absolute(
    paths: Paths, certmesh: Certmesh, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """Hooks run in /, not in the directory where they were added."""
    monkeypatch.chdir(tmp_path)
    certmesh("hook", "add", "mine", "--", "./reload.sh", "./left as it is")
    (hook,) = tomllib.loads(paths.settings.read_text())["hook"]
    assert hook["command"] == [str(tmp_path / "reload.sh"), "./left as it is"]


def test_hook_remove_deletes_by_name_and_ignores_missing_hook(
    paths: Paths, certmesh: Certmesh
) -> None:
    certmesh("hook", "add", "nginx", "--", "true")
    absent = certmesh("hook", "remove", "apache")
    assert (absent.status, "no hook apache" in absent.out) == (Exit.OK, True)
    assert certmesh("hook", "remove", "nginx").status == Exit.OK
    assert "hook" not in tomllib.loads(paths.settings.read_text())


def test_hook_list_shows_source_and_warns_about_non_executable_script(
    console: FakeConsole, certmesh: Certmesh
) -> None:
    line = HookListEntry(
        name="nginx",
        command=("systemctl", "reload", "nginx"),
        event=("renewed",),
        timeout_ms=30_000,
        user="",
        retries=0,
        source="hooks.d/deploy",
    )
    idle = IgnoredHookFile("deploy/old", "the file is not executable: chmod +x /h/old")
    console.answer("GET", "/v1/hooks", HooksView((line,), (idle,)))
    assert "deploy/old never runs: the file is not executable" in certmesh("hook", "list").err
    out = certmesh("hook", "list").out
    assert "hooks.d/deploy" in out
    assert "systemctl reload nginx" in out
    assert certmesh("hook", "list", "--json").body["hooks"][0]["timeout_s"] == 30


def test_hook_log_shows_last_output_line_with_control_characters_escaped(
    console: FakeConsole, certmesh: Certmesh
) -> None:
    runs = (
        HookRun(at=NOW, hook="nginx", event="renewed", exit=1, took_s=0.4, output="a\nb \x1b[2J"),
        HookRun(at=NOW, hook="nginx", event="renewed", exit=None, took_s=30.0, timed_out=True),
    )
    console.answer("GET", "/v1/hooks/runs?limit=20&name=nginx", HookRunsView(runs))
    out = certmesh("hook", "log", "nginx").out
    assert r"b \x1b[2J" in out
    assert "fail (exit 1)" in out
    assert "fail (timed out)" in out
