"""`certmesh reload`: which programs restart for which settings, in what order, and its errors."""

import re
import socket
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import cast

import pytest
from msgspec.structs import replace

from broker.cli.node import reload_plan
from broker.cli.node.reload import REREAD_SECTIONS
from broker.cli.node.reload_plan import (
    SECTIONS,
    check_listen_addresses_bindable,
    find_programs_with_stale_settings,
    get_settings_sections_for_service,
)
from broker.cli.node.supervisor import SupervisedProgram, Supervisor
from broker.cli.node.supervisord_conf import write_supervisord_conf
from broker.common.errors import SettingsError
from broker.common.runtime.exit_codes import Exit
from broker.common.runtime.paths import Paths
from broker.common.runtime.restart_backoff import (
    ProcessStartHistory,
    ProcessStartRecord,
    compute_settings_section_checksums,
)
from broker.common.settings import shared
from broker.common.settings.loading import load_settings, parse_settings
from broker.common.settings.sections import (
    BrokerSettings,
    ListenSettings,
    LogSettings,
    Settings,
    TrustBundleSyncSettings,
)
from broker.common.units import UnixSeconds
from broker.wire.authority.ca import KeySlotView
from broker.wire.ids import Service
from broker.wire.monitoring.sharing import SharedSettingsView
from tests.broker.cli.fake_supervisord import ANSWERS, run_fake_supervisord
from tests.support.cli.cli_runner import Certmesh, run_cli_on_pseudo_terminal
from tests.support.cli.fake_console import FakeConsole
from tests.support.cli.sample_views import authority

ROOT = Path(__file__).parents[4]
_READ = re.compile(r"\bsettings\.(\w+)\b")


@dataclass
class FakeSupervisor:
    """A fake supervisor whose programs are all running."""

    names: tuple[str, ...]

    def list_programs(self) -> tuple[SupervisedProgram, ...]:
        """List the programs; numbered instances of one service share a group."""
        return tuple(
            SupervisedProgram(
                name, re.sub(r"-\d+$", "", name), "RUNNING", 7, 0, "", Path("/dev/null")
            )
            for name in self.names
        )


ALL = ("broker", "console", "gateway-0", "gateway-1", "heartbeat", "renewal-0", "watchdog")


def find_programs_to_restart(paths: Paths, before: Settings, after: Settings) -> list[str]:
    """Return the names of the programs to restart when settings change from `before` to `after`."""
    for name in ALL:
        (paths.home / "run").mkdir(exist_ok=True)
        ProcessStartHistory(paths.home).save_last_start(
            name, ProcessStartRecord(0, settings=compute_settings_section_checksums(before))
        )
    supervisor = cast("Supervisor", FakeSupervisor(ALL))
    return [one.program.name for one in find_programs_with_stale_settings(supervisor, paths, after)]


def test_reload_plan_lists_every_settings_section_each_worker_reads() -> None:
    """A settings section missing from the reload plan would apply only after a node restart."""
    sections = set(Settings.__struct_fields__)
    assert {service.value for service in SECTIONS} == {service.value for service in Service}
    for service in Service:
        source = ROOT / "workers" / service.value.replace("-", "_")
        text = "\n".join(path.read_text() for path in source.glob("*.py"))
        read = set(_READ.findall(text)) & sections
        # These services reload the hooks on every use.
        reloaded_on_use = {"hook"} if service in {Service.RENEWAL, Service.CONSOLE} else set()
        if service is Service.RENEWAL:
            reloaded_on_use |= {"check", "listen"}  # only `--test-lists` reads these
        known = get_settings_sections_for_service(service.value) | reloaded_on_use
        assert read <= known, service


def test_reload_with_unchanged_settings_restarts_nothing(paths: Paths) -> None:
    assert find_programs_to_restart(paths, Settings(), Settings()) == []


def test_reload_restarts_only_programs_that_read_changed_section(paths: Paths) -> None:
    pool = parse_settings({"pool": {"gateway": 2}}, "x")
    assert (
        find_programs_to_restart(
            paths, Settings(), replace(Settings(), sync=TrustBundleSyncSettings(), pool=pool.pool)
        )
        == []
    )
    hooked = parse_settings({"hook": [{"name": "web", "command": ["true"]}]}, "x")
    assert find_programs_to_restart(paths, Settings(), hooked) == [], (
        "`hook add` promises that no restart is needed"
    )
    slow = parse_settings({"heartbeat": {"interval": "20s"}}, "x")
    assert find_programs_to_restart(paths, Settings(), slow) == ["heartbeat", "broker"]


def test_reload_restarts_workers_then_listeners_then_broker(paths: Paths) -> None:
    """One of two gateways is always listening, and the broker stays up while the others restart."""
    order = find_programs_to_restart(
        paths, Settings(), replace(Settings(), log=LogSettings(level="debug"))
    )
    listeners = ["gateway-0", "gateway-1", "console"]
    assert order == ["heartbeat", "renewal-0", *listeners, "watchdog", "broker"]
    judged = replace(Settings(), broker=BrokerSettings())
    assert find_programs_to_restart(
        paths, judged, parse_settings({"broker": {"worker_dead_after": "9s"}}, "x")
    ) == [
        "watchdog",
        "broker",
    ]


def test_reload_restarts_extra_renewal_workers_but_not_user_added_programs(paths: Paths) -> None:
    supervisor = cast("Supervisor", FakeSupervisor(("renewal-more-1", "my-own")))
    (found,) = find_programs_with_stale_settings(supervisor, paths, Settings())
    assert found.program.group == "renewal-more"


def test_reload_restarts_program_without_recorded_settings_checksums(paths: Paths) -> None:
    """The program may have been started by an older release."""
    (paths.home / "run").mkdir(exist_ok=True)
    supervisor = cast("Supervisor", FakeSupervisor(("console",)))
    (found,) = find_programs_with_stale_settings(supervisor, paths, Settings())
    assert (found.program.name, found.sections) == ("console", ())


def test_check_listen_addresses_rejects_address_that_cannot_be_bound() -> None:
    with pytest.raises(SettingsError, match=r" 192\.0\.2\.1:7642"):
        check_listen_addresses_bindable(
            Settings(listen=ListenSettings(enroll="192.0.2.1:7642", mesh=""))
        )
    with pytest.raises(SettingsError, match="99999"):
        check_listen_addresses_bindable(
            Settings(listen=ListenSettings(enroll="127.0.0.1:99999", mesh=""))
        )
    with socket.socket() as ours:
        ours.bind(("127.0.0.1", 0))
        ours.listen()
        check_listen_addresses_bindable(
            Settings(listen=ListenSettings(enroll=f"127.0.0.1:{ours.getsockname()[1]}", mesh=""))
        )


def test_busy_dashboard_port_may_be_held_by_a_visit() -> None:
    before = Settings(listen=ListenSettings(enroll="", mesh=""))
    with socket.create_server(("127.0.0.1", 0)) as visit:
        listen = replace(before.listen, dashboard_https=f"127.0.0.1:{visit.getsockname()[1]}")
        with pytest.raises(SettingsError) as refusal:
            check_listen_addresses_bindable(Settings(listen=listen), before)
    assert "certmesh restart console" in refusal.value.hint


def test_lost_listen_addresses_can_be_replaced_one_at_a_time() -> None:
    def listen(enroll):
        return Settings(listen=ListenSettings(enroll=enroll, mesh="203.0.113.1:7643"))

    check_listen_addresses_bindable(listen("127.0.0.1:0"), listen("203.0.113.1:7642"))
    with pytest.raises(SettingsError, match=r" 203\.0\.113\.2:7642"):
        check_listen_addresses_bindable(listen("203.0.113.2:7642"), listen("203.0.113.1:7642"))


def test_reload_on_stopped_node_suggests_up_command(paths: Paths, certmesh: Certmesh) -> None:
    assert paths.settings.exists()
    result = certmesh("reload")
    assert result.status == Exit.UNREACHABLE
    assert " up" in result.err


def test_reload_with_invalid_settings_exits_with_settings_error(
    paths: Paths, certmesh: Certmesh
) -> None:
    paths.settings.write_text("[renewal]\ncheck_evry = '1h'\n")
    assert certmesh("reload").status == Exit.SETTINGS


RUNNING = {
    "name": "broker",
    "group": "broker",
    "statename": "RUNNING",
    "pid": 0,
    "exitstatus": 0,
    "spawnerr": "",
    "stdout_logfile": "",
}


@pytest.fixture
def supervisord_calls(member_home: Paths, monkeypatch: pytest.MonkeyPatch) -> Iterator[list[str]]:
    """Run a fake supervisord whose broker needs a restart, and yield the RPC methods called."""
    monkeypatch.setitem(ANSWERS, "supervisor.getAllProcessInfo", [RUNNING])
    write_supervisord_conf(member_home, load_settings(member_home.settings))
    with run_fake_supervisord(member_home.supervisor_socket) as methods_called:
        yield methods_called


@pytest.mark.usefixtures("supervisord_calls")
def test_reload_dry_run_warns_when_restart_would_lock_ca(
    console: FakeConsole, certmesh: Certmesh
) -> None:
    console.answer("GET", "/v1/ca", authority())
    assert "the CA would be locked" in certmesh("reload", "--dry-run").err
    assert certmesh("reload", "--dry-run", "--json").body["ca_locked"] is True
    unattended_slot = KeySlotView(slot_id="2", kind="credential", created_at=UnixSeconds(0))
    console.answer("GET", "/v1/ca", replace(authority(), slots=(unattended_slot,)))
    assert certmesh("reload", "--dry-run", "--json").body["ca_locked"] is False
    console.answer("GET", "/v1/ca", authority("locked"))
    assert "would be locked" not in certmesh("reload", "--dry-run").err


@pytest.mark.long
def test_reload_on_terminal_requires_confirmation_before_locking_ca(
    console: FakeConsole, supervisord_calls: list[str], member_home: Paths
) -> None:
    console.answer("GET", "/v1/ca", authority())
    status, shown = run_cli_on_pseudo_terminal(("--home", str(member_home.home), "reload"), b"n\n")
    assert status == Exit.FAILED
    assert b"must then be unlocked manually" in shown
    assert "supervisor.reloadConfig" not in supervisord_calls


@pytest.mark.usefixtures("supervisord_calls")
def test_broker_is_not_restarted_for_settings_that_it_can_reread(
    console: FakeConsole, certmesh: Certmesh, member_home: Paths
) -> None:
    checksums = compute_settings_section_checksums(load_settings(member_home.settings))
    ProcessStartHistory(member_home.home).save_last_start(
        "broker", ProcessStartRecord(0, settings=checksums)
    )
    console.answer("GET", "/v1/ca", authority())

    def would_lock(setting: str) -> bool:
        return "would be locked" in certmesh("config", "set", setting, "--dry-run").err

    assert would_lock("acme.mode=open")  # a broker that does not answer cannot reread it
    console.answer("GET", "/v1/settings", SharedSettingsView((), 0, (), (), is_settled=True))
    assert not would_lock("acme.mode=open")
    assert not would_lock("backup.keep=3")
    assert would_lock("backup.directory=elsewhere")


def test_broker_rereads_every_key_of_the_sections_that_need_no_restart() -> None:
    sections = REREAD_SECTIONS - {"listen.acme"}
    keys = {
        f"{name}.{key}" for name in sections for key in getattr(Settings(), name).__struct_fields__
    }
    assert keys - set(shared.KEYS) == {"backup.directory"}  # which has a checksum of its own


def test_port_that_the_node_opens_during_the_check_is_no_conflict(monkeypatch) -> None:
    with socket.socket() as gateway:
        gateway.bind(("127.0.0.1", 0))
        endpoint = f"127.0.0.1:{gateway.getsockname()[1]}"
        listen = {"mesh": endpoint, "enroll": "127.0.0.1:0", "metrics": ""}
        bind, tried = reload_plan.check_endpoint_can_be_bound, []

        def bind_after_gateway(address: str) -> None:
            if address == endpoint:
                gateway.listen()
            tried.append(address)
            bind(address)

        monkeypatch.setattr(reload_plan, "check_endpoint_can_be_bound", bind_after_gateway)
        check_listen_addresses_bindable(parse_settings({"listen": listen}, "test"))
    assert endpoint in tried
