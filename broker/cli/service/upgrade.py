"""What the .deb and the .rpm run around the restart of an upgrade.

Before it, they keep the node's role, or hand it over if the node will come back locked. The
package's unit does the same, but an older unit in /etc/systemd/system may hide it. After it, with
`--wait`, they let the node come back, so that the operator's next command finds it. A node that
does not is reported, but fails no installation, which would block the host's other updates.
"""

import sys
from contextlib import suppress

from broker.cli.context import SYSTEM_HOME, CLIContext
from broker.cli.node import handover
from broker.cli.node.privileges import switch_to_home_owner_temporarily
from broker.cli.node.supervisor import Supervisor
from broker.cli.service import restart, startup
from broker.common.errors import DeadlineError, MeshError

START_TIMEOUT_MS = 20_000


def prepare_restart(ctx: CLIContext) -> None:
    # Invalid settings are reported after the restart.
    with suppress(MeshError), switch_to_home_owner_temporarily(ctx.home):
        handover.step_down_if_restart_locks(ctx)
    restart.announce(ctx.home)


def wait_until_started(ctx: CLIContext) -> None:
    try:
        with switch_to_home_owner_temporarily(ctx.home):
            readiness = startup.poll_until_ready(ctx, Supervisor(ctx.paths), START_TIMEOUT_MS)
    except MeshError as error:
        _report(f"the node is not ready after the upgrade: {error.detail}")
        if error.hint and not isinstance(error, DeadlineError):  # that hint is about `up` itself
            _report(error.hint)
        _report("to start it, or to wait longer, run 'certmesh up'")
        return
    if readiness.locked:
        _report("the CA key on this host is locked; run 'certmesh ca unlock'")


def _report(text: str) -> None:
    sys.stderr.write(f"certmesh: {text}\n")


if __name__ == "__main__":
    context = CLIContext(home_option=str(SYSTEM_HOME), no_input=True)
    if sys.argv[1:] == ["--wait"]:
        wait_until_started(context)
    else:
        prepare_restart(context)
