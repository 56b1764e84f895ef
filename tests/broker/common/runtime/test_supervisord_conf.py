"""Checks of the shipped `supervisord.conf`."""

import configparser
import re
from pathlib import Path

import pytest

from broker.wire.ids import Service

CONFIG_PATH = Path(__file__).parents[4] / "supervisord.conf"


@pytest.fixture(scope="module")
def supervisord_config() -> configparser.RawConfigParser:
    """The parsed `supervisord.conf`."""
    parser = configparser.RawConfigParser(inline_comment_prefixes=(";",))
    parser.read(CONFIG_PATH)
    return parser


def _get_program_sections(table: configparser.RawConfigParser) -> dict[str, str]:
    sections = (name.partition(":") for name in table.sections())
    return {
        name: f"{kind}:{name}" for kind, _, name in sections if kind in ("program", "eventlistener")
    }


def test_broker_and_every_service_have_a_program_section(
    supervisord_config: configparser.RawConfigParser,
) -> None:
    assert set(_get_program_sections(supervisord_config)) == {
        "broker",
        *(service.value for service in Service),
    }


def test_config_interpolates_only_the_here_and_process_num_variables() -> None:
    """An unset %(ENV_X)s stops supervisord and prints the whole environment."""
    expansions = set(re.findall(r"^[^;\n]*?%\((\w+)\)", CONFIG_PATH.read_text(), re.MULTILINE))
    assert expansions <= {"here", "process_num"}


def test_config_has_no_group_section(supervisord_config: configparser.RawConfigParser) -> None:
    """Supervisord would signal all programs in a group at once, the broker first."""
    assert not [name for name in supervisord_config.sections() if name.startswith("group")]


def test_shutdown_order_is_listeners_then_workers_then_broker_then_watchdog(
    supervisord_config: configparser.RawConfigParser,
) -> None:
    priority = {
        name: supervisord_config.getint(section, "priority")
        for name, section in _get_program_sections(supervisord_config).items()
    }
    listeners, core = {"acme", "gateway", "console"}, {"broker", "watchdog"}
    loops = set(priority) - listeners - core - {"failover"}
    assert {priority[name] for name in listeners} == {30}
    assert {priority[name] for name in loops} == {20}
    # This worker sends a stopping primary's final leader heartbeat, so it stops after the others.
    assert priority["failover"] == 15
    assert (priority["broker"], priority["watchdog"]) == (10, 5)


def test_every_program_is_stopped_and_killed_as_process_group(
    supervisord_config: configparser.RawConfigParser,
) -> None:
    for section in _get_program_sections(supervisord_config).values():
        assert supervisord_config.getboolean(section, "stopasgroup"), section
        assert supervisord_config.getboolean(section, "killasgroup"), section


def test_every_command_starts_with_a_python_placeholder_that_init_can_replace(
    supervisord_config: configparser.RawConfigParser,
) -> None:
    """`init` replaces the first word with the absolute path of the interpreter."""
    for section in _get_program_sections(supervisord_config).values():
        command = supervisord_config.get(section, "command")
        assert re.fullmatch(r"python -P -m [\w.]+ %\(here\)s/certmesh\.toml", command), command


def test_only_watchdog_output_is_not_logged(
    supervisord_config: configparser.RawConfigParser,
) -> None:
    """The watchdog's stdout carries the event listener protocol and its stderr drives ticks."""
    for name, section in _get_program_sections(supervisord_config).items():
        quiet = name == "watchdog"
        assert (supervisord_config.get(section, "stdout_logfile") == "NONE") == quiet
        assert supervisord_config.getboolean(section, "redirect_stderr", fallback=False) != quiet


def test_supervisord_control_socket_is_owner_only(
    supervisord_config: configparser.RawConfigParser,
) -> None:
    assert supervisord_config.get("unix_http_server", "chmod") == "0700"
    assert supervisord_config.get("supervisord", "umask") == "077"
