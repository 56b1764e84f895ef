"""A real dashboard server backed by a stub broker that serves a sample mesh."""

import shutil
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import msgspec

from broker.cli.api.client import APIClient
from broker.common.errors import UnavailableError
from broker.common.runtime.paths import Paths, resolve_node_paths
from broker.common.settings.loading import parse_settings
from broker.wire.console_api import DashboardLoginLink, OpenDashboardSessionBody
from broker.wire.events import RosterChanged
from broker.wire.ids import Scope, Service
from tests.support.pages.canned_broker_replies import SampleMesh
from tests.support.pages.sample_views import HOOKS, RUNS, make_sample_worker_log
from tests.support.stub_broker import StubBroker
from tests.support.workers.server_harness import EventLoopThread
from workers.console.service import ConsoleService
from workers.shared.httpserver.limits import HTTPServerLimits
from workers.shared.os_accounts import get_current_os_account

SETTINGS: dict[str, Any] = {
    "node": {"name": "atlas"},
    "listen": {"enroll": "127.0.0.1:0", "metrics": ""},
    "discovery": {"mdns": False},
}


@dataclass
class RunningDashboard:
    """A running dashboard with its stub broker and sample mesh."""

    paths: Paths
    broker: StubBroker
    console: ConsoleService
    harness: EventLoopThread
    mesh: SampleMesh = field(default_factory=SampleMesh)

    @property
    def operator_name(self) -> str:
        """The operator name that the audit log records for dashboard actions."""
        account = get_current_os_account()
        return f"ann (as {account.name})" if account.shared else account.name

    def create_login_link(self, *scopes: Scope, https_port: int = 0) -> str:
        """Return a new login link, as `certmesh open` does."""
        api = APIClient(self.paths.api_socket, 10_000, UnavailableError("no console"), "ann")
        body = OpenDashboardSessionBody(scopes or ("admin",), bool(https_port), https_port)
        return api.post("/v1/dashboard/open", DashboardLoginLink, body).url

    def serve_sample_mesh(self, mesh: SampleMesh) -> None:
        """Make the stub broker answer from `mesh`."""
        self.mesh = mesh
        self.broker.answers.update(mesh.get_request_handlers())

    def record_and_publish_event(self, event: str, actor: str, **fields: object) -> None:
        """Append a journal row and publish the change, as the broker does."""
        self.mesh.write(event, actor, **fields)
        self.publish_roster_changed()

    def publish_roster_changed(self) -> None:
        """Publish a `RosterChanged` event for the newest journal row."""
        row = self.mesh.rows[-1]
        self.broker.publish(RosterChanged(term=row.term, sequence=row.sequence))


@contextmanager
def run_test_dashboard_server() -> Iterator[RunningDashboard]:
    """Run a console whose dashboard port stays closed until a login link is requested."""
    home = Path(tempfile.mkdtemp(prefix="cm-", dir="/tmp"))
    settings = parse_settings(SETTINGS, "sample settings")
    paths = resolve_node_paths(home / "certmesh.toml", settings)
    try:
        for directory in (paths.run, paths.log, paths.data):
            directory.mkdir(mode=0o700, exist_ok=True)
        paths.settings.write_text(f'[node]\nname = "atlas"\n{HOOKS}')
        (paths.log / "heartbeat.log").write_bytes(make_sample_worker_log("heartbeat"))
        paths.hook_log_file.write_bytes(msgspec.json.Encoder().encode_lines(RUNS))
        with StubBroker(paths) as broker, EventLoopThread(paths, Service.CONSOLE) as harness:
            console = harness.create_listeners(
                lambda client: ConsoleService(settings, paths, client, HTTPServerLimits())
            )
            site = RunningDashboard(paths, broker, console, harness)
            site.serve_sample_mesh(site.mesh)
            harness.open_or_reload_listeners(console)
            yield site
    finally:
        shutil.rmtree(home, ignore_errors=True)
