"""Hand the primary role to a standby before a restart that leaves the CA key locked.

A broker does so by itself when the whole node stops. It gets no notice if only it is restarted,
and one of release 0.6.0 or earlier, which an upgrade replaces, keeps its role regardless.
"""

from broker.cli.api.client import APIClient
from broker.cli.context import CLIContext
from broker.cli.node import primary_change_messages
from broker.common.errors import MeshError
from broker.wire.authority.ca import GetCAInfo
from broker.wire.authority.key_slots import UNATTENDED_SLOT_KINDS
from broker.wire.cluster.failover import StepDown
from broker.wire.monitoring.problems import ProblemCode
from broker.wire.node import StatusView

STATUS_PATH = "/v1/status?limit=1"


def step_down_if_restart_locks(ctx: CLIContext) -> None:
    """Step down and wait for the successor. A failure does not prevent the restart."""
    api = ctx.create_api_client()
    if not _will_start_locked(api) or not primary_change_messages.find_ready_standby(api):
        return
    try:
        successor = api.call(StepDown()).successor
    except MeshError as error:
        ctx.screen.print_note(f"could not hand over to a standby: {error.detail}")
        return
    ctx.screen.print_note(f"handing over to {successor}, because the restart locks the CA key")
    primary_change_messages.wait_for_takeover_and_print_result(ctx, api, successor)


def _will_start_locked(api: APIClient) -> bool:
    try:
        kinds = {slot.kind for slot in api.call(GetCAInfo()).slots} & UNATTENDED_SLOT_KINDS
        problems = api.get(STATUS_PATH, StatusView).problems if kinds == {"credential"} else ()
    except MeshError:
        return False  # no CA key on this node, or the broker is not running
    return not kinds or any(
        problem.code == ProblemCode.CA_CREDENTIAL_UNUSABLE and not problem.node
        for problem in problems
    )
