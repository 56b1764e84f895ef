"""Each command that restarts the broker first hands over, if the CA key will then be locked."""

from unittest.mock import Mock

import pytest

from broker.cli.commands import up
from broker.cli.context import CLIContext
from broker.cli.node import primary_change_messages, reload, reload_plan
from broker.cli.node.supervisor import SupervisedProgram
from broker.cli.service import control, upgrade
from tests.support.cli.real_console import running_console
from tests.support.mesh.key_slot_helpers import remove_credential_slot

pytestmark = pytest.mark.long


@pytest.fixture
def ctx(mesh, monkeypatch):
    monkeypatch.setattr(primary_change_messages, "is_mesh_port_reachable", lambda _: True)
    monkeypatch.setattr(control, "stop_with_systemd", lambda _: True)
    monkeypatch.setattr(reload_plan, "RollingRestart", Mock())
    mesh.run(6_000)
    broker = mesh["atlas"].broker
    with running_console(broker, lambda: mesh.run(mesh.step_ms)):
        yield CLIContext(home_option=str(broker.paths.home))


def restart_program(ctx, name="broker"):
    program = SupervisedProgram(name, name, "RUNNING", 7, 0, "", ctx.paths.log)
    plan = reload.ReloadResult((reload_plan.ProgramWithStaleSettings(program, ()),))
    supervisor = Mock(list_programs=tuple, apply_config_changes=tuple)
    supervisor.fetch_heap_sharing.return_value = None
    reload.apply_reload(ctx, supervisor, plan)


@pytest.mark.parametrize("restart", [restart_program, up.stop_for_restart, upgrade.prepare_restart])
def test_role_moves_only_if_the_restart_locks_the_key(mesh, ctx, restart):
    restart(ctx)
    assert mesh.primary().host == "atlas"
    remove_credential_slot(mesh["atlas"].broker)
    restart(ctx)
    assert mesh.primary().host == "birch"


def test_unusable_credential_counts_as_locked(mesh, ctx):
    mesh["atlas"].broker.paths.ca_unlock_secret_file.write_bytes(b"")
    restart_program(ctx)
    assert mesh.primary().host == "birch"


def test_role_stays_if_only_a_worker_restarts_or_no_standby_is_ready(mesh, ctx):
    remove_credential_slot(mesh["atlas"].broker)
    restart_program(ctx, "gateway")
    mesh["birch"].down = True
    mesh.run(10_000)
    restart_program(ctx)
    assert mesh.primary().host == "atlas"
