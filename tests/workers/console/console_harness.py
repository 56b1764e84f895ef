"""The console's admin API on a Unix socket, in front of a stub broker."""

from broker.common.runtime.paths import Paths
from broker.common.settings.sections import Settings
from broker.wire.hosts.enrollment import (
    CreateInvite,
    InviteView,
)
from broker.wire.people.operator_names import format_operator
from tests.support.stub_broker import StubBroker
from tests.support.workers.server_harness import (
    EventLoopThread,
    WorkerStatusRecorder,
)
from tests.support.workers.tls_server_test_ca import ENDPOINT
from workers.console.service import ConsoleService
from workers.shared.httpserver.limits import HTTPServerLimits
from workers.shared.os_accounts import get_current_os_account


def make_invite_view(request: CreateInvite) -> InviteView:
    """Return the `InviteView` that the broker would send for `request`."""
    return InviteView(
        invite_id=request.secret_hash,
        host=request.host,
        sans=request.sans,
        expires_at=1_900_000_000,  # type: ignore[arg-type]  # a plain number
        state="open",
        pin="bb",
        mesh_id="aa",
        primary=ENDPOINT,
    )


class ConsoleHarness:
    """A console that listens on its Unix socket, with the stub broker behind it."""

    def __init__(
        self, paths: Paths, settings: Settings, house: EventLoopThread, broker: StubBroker
    ) -> None:
        self.paths, self.settings, self.house, self.broker = paths, settings, house, broker
        self.notes = WorkerStatusRecorder()
        self.console = house.create_listeners(
            lambda asker: ConsoleService(settings, paths, asker, HTTPServerLimits())
        )
        house.open_or_reload_listeners(self.console, self.notes)


def expected_operator_name() -> str:
    """Return the operator name that is recorded for the current user if no name is sent."""
    account = get_current_os_account()
    return format_operator(account.name, "") if account.shared else account.name
