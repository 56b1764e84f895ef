"""CLI fixtures: the command runner, and a real broker or a fake console for it to talk to."""

import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import msgspec
import pytest
from click.testing import CliRunner

from broker.cli.api import client
from broker.cli.root_command import root
from broker.common.clock import boottime_ms
from broker.common.host.systemd import ROOT_VARIABLE
from broker.common.runtime.paths import Paths
from tests.broker.cli.fake_systemd import FakeSystemdMachine
from tests.broker.cli.output_schema import validate_json_output
from tests.support.cli.cli_runner import Certmesh, CommandResult
from tests.support.cli.fake_console import FakeConsole, running_fake_console
from tests.support.cli.real_console import running_console
from tests.support.cli.sample_views import membership
from tests.support.mesh.in_process_broker import InProcessBroker
from tests.support.mesh.in_process_mesh import InProcessMesh


@pytest.fixture(autouse=True)
def _isolated_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    """Isolate the tests from the developer's environment."""
    for name in (
        "CERTMESH_HOME",
        "CERTMESH_OPERATOR",
        "SUDO_USER",
        "SUDO_UID",
        "NO_COLOR",
        "FORCE_COLOR",
    ):
        monkeypatch.delenv(name, raising=False)
    # Keep tests away from the machine's real trust stores.
    monkeypatch.setenv("CERTMESH_TRUST_ROOT", "/nonexistent/trust")
    # Keep them away from its systemd units too.
    monkeypatch.setenv("CERTMESH_SERVICE_ROOT", "/nonexistent/service")


@pytest.fixture
def certmesh(home: Path, request: pytest.FixtureRequest) -> Certmesh:
    """A function that runs the CLI in-process, in `home` or on the primary of `real_mesh`."""
    if "real_mesh" in request.fixturenames:
        home /= "atlas"

    def run(*words: str, typed: str | bytes = "") -> CommandResult:
        default = () if "--home" in words else ("--home", str(home))
        done = CliRunner().invoke(root, [*default, *words], input=typed)
        if "--json" in words:
            for line in done.stdout.splitlines():
                validate_json_output(line)
        return CommandResult(done.exit_code, done.stdout, done.stderr)

    return run


@pytest.fixture
def member_home(paths: Paths) -> Paths:
    """The home directory of an enrolled node that is not running."""
    paths.membership.write_bytes(msgspec.json.encode(membership()))
    return paths


@pytest.fixture
def console(member_home: Paths) -> Iterator[FakeConsole]:
    """A fake console listening on the node's API socket."""
    with running_fake_console(member_home.api_socket) as fake:
        yield fake


@pytest.fixture
def patient_api_client(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep a short `--timeout`, which is meant to end a wait, from also limiting each response."""
    connect = client.connect_unix_socket
    monkeypatch.setattr(client, "connect_unix_socket", lambda path, _timeout_s: connect(path, 30))


@pytest.fixture
def real_broker(home: Path) -> Iterator[InProcessBroker]:
    """The primary `atlas` of a new, unlocked mesh, behind the real console on its API socket."""
    broker = InProcessBroker.create_with_new_mesh(home)
    # Nothing runs the periodic tasks, so a slow test would look like a paused process.
    detector = broker.subsystems.node.election.pause_detector
    with running_console(broker, lambda: detector.tick(boottime_ms())):
        yield broker


@pytest.fixture
def real_mesh(make_mesh: Callable[..., InProcessMesh]) -> Iterator[InProcessMesh]:
    """The primary `atlas` behind the real console, and the member `nas`.

    Each request advances the fake clock and the simulated workers by one step, so a command that
    waits for another node sees it react. A command that waits without sending requests never
    times out here; test it with `real_broker`.
    """
    mesh = make_mesh("nas")
    with running_console(mesh["atlas"].broker, lambda: mesh.run(mesh.step_ms)):
        yield mesh


@pytest.fixture
def fake_systemd_machine(home: Path, monkeypatch: pytest.MonkeyPatch) -> FakeSystemdMachine:
    """A fake machine that has the certmesh executable but no node or service."""
    fake_machine = FakeSystemdMachine(home / "machine")
    home.chmod(0o755)
    monkeypatch.setenv(ROOT_VARIABLE, str(fake_machine.root))
    monkeypatch.setenv("PATH", f"{fake_machine.tools}:/usr/bin:/bin")
    monkeypatch.setattr(sys, "executable", str(fake_machine.tools / "python3"))
    return fake_machine
