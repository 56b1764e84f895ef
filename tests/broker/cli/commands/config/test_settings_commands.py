"""The commands that edit certmesh.toml, and what still works when the file is invalid."""

import socket
import tomllib
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import msgspec
import pytest

from broker.cli.context import CLIContext
from broker.cli.node.settings_change import change_settings
from broker.cli.node.settings_file import replace_hook_table_in_toml, set_toml_key
from broker.cli.settings_backup import back_up_settings
from broker.common.host import openssh
from broker.common.runtime.exit_codes import Exit
from broker.common.runtime.paths import Paths
from broker.common.runtime.secret_file import read_secret_file
from broker.common.settings.loading import load_settings
from broker.wire.people.ssh_trust import SSHAnchors
from tests.broker.cli.fake_supervisord import run_fake_supervisord
from tests.support.cli.cli_runner import Certmesh
from tests.support.cli.fake_console import FakeConsole
from tests.support.cli.sample_views import status
from tests.support.small_mesh import build_console_responses

ORIGINAL = '# mine\n[log]\nlevel = "info"  # why\n'


@pytest.fixture
def file(member_home: Paths) -> Path:
    member_home.settings.write_text(ORIGINAL)
    return member_home.settings


@pytest.mark.parametrize(
    "template",
    [
        "[node]\n# sans = []\nsans = {}  # note\nname = 'x'\n",
        "node.sans={}",
        "node = {{ name = 'sans = 1', 'sans' = {} }}\r\n",
        "[policy]\nsans = 2\n\n[node]\nsans = {}\n",
    ],
)
def test_value_is_replaced_in_place_in_every_toml_syntax(template: str) -> None:
    edited = set_toml_key(template.format('[\n  "a", # ]\n  "b#",\n]'), "node", "sans", ["c"])
    assert edited == template.format('["c"]')


def test_set_keeps_comments_and_parses_values_by_type(file: Path, certmesh: Certmesh) -> None:
    assert certmesh("config", "set", "log.level", "debug", "--json").body["changed"] is True
    assert file.read_text() == ORIGINAL.replace("info", "debug")
    words = (
        "backup.directory=2024",
        "backup.keep=3",
        "discovery.peers=a:1, b:2",
        "backup.every=2h",
    )
    assert certmesh("config", "set", *words, "discovery.mdns=false").status == Exit.OK
    settings = load_settings(file)
    assert (settings.backup.directory, settings.backup.keep) == ("2024", 3)
    assert (settings.discovery.peers, settings.discovery.mdns) == (("a:1", "b:2"), False)
    assert certmesh("config", "set", *words, "--json").body["changed"] is False
    assert certmesh("config", "unset", "backup.keep", "--json").body["changed"] is True
    assert "keep" not in file.read_text()


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("set log.levl debug", Exit.USAGE),
        ("set log.level loud", Exit.USAGE),
        ("set log.level", Exit.USAGE),
        ("set hook.name x", Exit.USAGE),
        ("unset log.levl", Exit.USAGE),
        ("set backup.keep=3 backup.every=soon", Exit.SETTINGS),
        ("set backup.keep {a=1}", Exit.SETTINGS),
        ("set node.addresses 10.77.0.11/24", Exit.SETTINGS),
        ("set discovery.mdns perhaps", Exit.SETTINGS),
        ("set listen.acme 7646", Exit.SETTINGS),
        ("set policy.leaf_lifetime 9d", Exit.CONFLICT),
        ("set node.name other", Exit.CONFLICT),
        ("set node.data_dir /nonexistent", Exit.CONFLICT),
        ("set broker.database postgresql://db/x", Exit.CONFLICT),
        ("set log.level debug --dry-run", Exit.OK),
    ],
)
def test_rejected_change_leaves_the_file_alone(
    line: str, expected: Exit, file: Path, certmesh: Certmesh
) -> None:
    assert certmesh("config", *line.split()).status == expected
    assert file.read_text() == ORIGINAL


def test_misread_address_is_reported_and_set_repairs_it(file: Path, certmesh: Certmesh) -> None:
    file.write_text('[node]\naddresses = ["[10.77.0.11]"]\n')
    assert certmesh("config", "validate").status == Exit.SETTINGS
    assert certmesh("config", "set", "node.addresses", "[10.77.0.11,", "nas]").status == Exit.OK
    assert load_settings(file).node.addresses == ("10.77.0.11", "nas")
    assert certmesh("config", "validate").status == Exit.OK


@pytest.mark.usefixtures("file")
def test_validate_reports_a_listen_address_that_set_would_refuse(
    certmesh: Certmesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("CERTMESH_LISTEN_METRICS", "off")
    assert certmesh("config", "validate").status == Exit.SETTINGS


def test_port_of_another_program_is_refused_on_a_running_node(
    file: Path, member_home: Paths, certmesh: Certmesh
) -> None:
    file.write_text('listen = { enroll = "", mesh = "", metrics = "" }\n')
    with (
        run_fake_supervisord(member_home.supervisor_socket),
        socket.create_server(("127.0.0.1", 0)) as other,
    ):
        result = certmesh("config", "set", "listen.http", f"127.0.0.1:{other.getsockname()[1]}")
    assert (result.status, "http" in file.read_text()) == (Exit.SETTINGS, False)


def test_concurrent_changes_are_all_kept(file: Path) -> None:
    values = {"backup.keep": 3, "pool.gateway": 2, "standby.lag_warn": 4, "renewal.in_flight": 5}

    def change(name: str) -> None:
        change_settings(CLIContext(home_option=str(file.parent)), {name: values[name]})

    with ThreadPoolExecutor(len(values)) as pool:
        list(pool.map(change, values))
    assert set(tomllib.loads(file.read_text())) == {"log", "backup", "pool", "standby", "renewal"}


@pytest.mark.parametrize("damage", ['[notify]\nntfy = "http://10.0.0.9/x"\n', "[notify\n"])
def test_status_and_api_commands_work_despite_invalid_settings(
    damage: str, file: Path, console: FakeConsole, certmesh: Certmesh
) -> None:
    back_up_settings(file)
    file.write_text(ORIGINAL + damage)
    console.answer("GET", "/v1/status?*", status())
    console.answer("GET", "/v1/hooks", build_console_responses()["/v1/hooks"])
    result = certmesh("status")
    assert (result.status, "atlas" in result.out) == (Exit.ATTENTION, True)
    assert result.err.count(str(file)) == 1
    assert certmesh("hook", "list").status == Exit.OK
    for refused in ("up", "restart", "reload", "config validate"):
        assert certmesh(*refused.split()).status == Exit.SETTINGS, refused


def test_unset_repairs_a_misspelled_key(file: Path, certmesh: Certmesh) -> None:
    file.write_text(f"{ORIGINAL}levl = 1\n")
    assert certmesh("status").status == Exit.SETTINGS  # the node is stopped, and `up` would fail
    assert certmesh("config", "unset", "log.levl").status == Exit.OK
    assert file.read_text() == ORIGINAL


def test_hook_add_with_replace_keeps_hook_order_and_does_not_duplicate_probes(
    file: Path, certmesh: Certmesh
) -> None:
    for name in ("first", "second"):
        certmesh("hook", "add", name, "--", "true")
    words = ("hook", "add", "first", "--probe", "9", "--probe", "postgresql://127.0.0.1:9")
    assert "--replace" in certmesh(*words, "--", "false").err
    assert load_settings(file).renewal.probe == ()
    for _ in range(2):
        assert certmesh(*words, "--replace", "--", "false").status == Exit.OK
    settings = load_settings(file)
    assert [(hook.name, *hook.command) for hook in settings.hook] == [
        ("first", "false"),
        ("second", "true"),
    ]
    assert settings.renewal.probe == ("tcp://127.0.0.1:9", "postgresql://127.0.0.1:9")
    assert certmesh("hook", "add", "x", "--probe", "99999", "--", "true").status == Exit.USAGE
    assert "config unset renewal.probe" in certmesh("hook", "remove", "first").err


def test_hook_in_an_inline_array_is_replaced() -> None:
    text = 'hook = [{name = "a", command = ["x"]}, {name = "b", command = ["y"]}]\n'
    for name in "ab":
        text = replace_hook_table_in_toml(text, {"name": name, "command": ["z"]})
    assert tomllib.loads(text)["hook"] == [{"name": name, "command": ["z"]} for name in "ab"]


def test_notify_add_stores_the_secret_privately_and_remove_deletes_it(
    file: Path, certmesh: Certmesh
) -> None:
    add = ("notify", "add", "ntfy", "http://10.0.0.9/private-topic", "--secret-file", "-")
    assert "--allow-http" in certmesh(*add, typed="tk_first\n").err
    assert (file.read_text(), list(file.parent.glob("*.secret"))) == (ORIGINAL, [])
    result = certmesh(*add, "--allow-http", typed="tk_first\n")
    assert (result.status, "private-topic" in result.out + result.err) == (Exit.OK, False)
    secret = file.parent / load_settings(file).notify.ntfy_token_file
    other = ("notify", "add", "ntfy", "https://ntfy.example.org/x", "--secret-file", "-", "--json")
    assert certmesh(*other, typed="tk_other\n").status == Exit.CONFLICT
    assert read_secret_file(secret, "token", 1) == b"tk_first"
    assert certmesh(*other, "--replace", typed="tk_other\n").body["changed"] is True
    assert read_secret_file(secret, "token", 1) == b"tk_other"
    assert certmesh("notify", "remove", "ntfy", "--json").body["changed"] is True
    assert (load_settings(file).notify.configured_target_names, secret.exists()) == ((), False)


def test_notify_add_smtp_needs_sender_and_recipients(file: Path, certmesh: Certmesh) -> None:
    add = ("notify", "add", "smtp", "smtp://mail.example.org:587", "--from", "ca@example.org")
    assert certmesh(*add).status == Exit.USAGE
    assert certmesh(*add, "--to", "a@example.org", "--to", "b@example.org").status == Exit.OK
    assert load_settings(file).notify.smtp_to == ("a@example.org", "b@example.org")
    assert certmesh("notify", "remove", "smtp").status == Exit.OK
    assert load_settings(file).notify.smtp_to == ()


def test_restart_and_config_set_do_not_start_daemons_on_a_timer_member(
    file: Path, member_home: Paths, certmesh: Certmesh
) -> None:
    member_home.timer.write_text("900\n")
    assert certmesh("restart").status == Exit.CONFLICT
    assert " sync" in certmesh("config", "set", "log.level", "debug").err
    assert load_settings(file).log.level == "debug"


def test_ssh_cannot_be_turned_off_while_its_configuration_is_installed(
    file: Path, certmesh: Certmesh, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(openssh, "SETUP_FILE", tmp_path / "setup.json")
    setup = openssh.SSHSetup(str(file.parent.resolve()), "", None, {}, SSHAnchors())
    openssh.SETUP_FILE.write_bytes(msgspec.json.encode(setup))
    file.write_text("[ssh]\nenabled = true\n")
    for words in (("set", "ssh.enabled", "false"), ("unset", "ssh.enabled")):
        assert certmesh("config", *words).status != Exit.OK
        assert load_settings(file).ssh.enabled
    openssh.SETUP_FILE.unlink()  # as after a restore on another machine
    assert certmesh("config", "unset", "ssh.enabled").status == Exit.OK


@pytest.mark.parametrize("name", ["backup.directory", "node.run_dir", "notify.ca_file"])
def test_config_set_refuses_a_path_with_a_tilde(member_home, certmesh, name) -> None:
    before = member_home.settings.read_text()
    result = certmesh("config", "set", f"{name}=~/saved")
    assert result.status != 0
    assert '"~"' in result.err
    assert member_home.settings.read_text() == before
