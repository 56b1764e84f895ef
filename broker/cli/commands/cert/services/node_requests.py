"""Hand services' requests to the node, and wait once for all its answers."""

from collections.abc import Sequence
from contextlib import nullcontext, suppress
from typing import NamedTuple

from broker.cli.commands.cert.services import certs, lockstep
from broker.cli.commands.cert.services.certs import ServiceFiles
from broker.cli.commands.cert.services.lockstep import Stage, Task
from broker.cli.commands.cert.services.step_context import StepContext
from broker.cli.context import CLIContext
from broker.cli.terminal.polling import poll_until_result_or_timeout
from broker.common import path_checks
from broker.common.deploy.service import (
    CommandRequest,
    ServiceDescription,
    ServiceStatus,
    list_configs,
)
from broker.common.errors import MeshError
from broker.common.runtime import locks

TIME_PER_SERVICE_MS = 1_000
CRL_WAIT_MS = 10_000


class _Order(NamedTuple):
    ctx: CLIContext
    service: ServiceFiles
    config: ServiceDescription
    request: CommandRequest
    released: tuple[str, ...]


def submit(
    ctx: CLIContext,
    service: ServiceFiles,
    config: ServiceDescription,
    request: CommandRequest,
    released: tuple[str, ...] = (),
) -> Task[ServiceStatus | None]:
    """Return the node's answer, or None if that is late.

    The names in `released` are given up first. If the service has none of them, nothing is asked.
    """
    order = _Order(ctx, service, config, request, released)
    return lockstep.together(Stage.WAIT_FOR_NODE, _submit_all, order)


def _submit_all(ctx: CLIContext, orders: list[_Order]) -> list[ServiceStatus | MeshError | None]:
    """The node shares a reload among the requests that it finds together, hence the lock."""
    directory = orders[0].service.directory
    revoked = _list_awaited_serials(ctx, orders)
    is_shared = (len(orders) > 1 or revoked) and path_checks.is_dir(directory)
    with locks.lock_directory(directory) if is_shared else nullcontext():
        requests = [_hand_over(order) for order in orders]
        pairs = list(zip(orders, requests, strict=True))
        sent = [(order, one) for order, one in pairs if isinstance(one, CommandRequest)]
        if serials := [revoked[one.config.label] for one, _ in sent if one.config.label in revoked]:
            _wait_for_crl(ctx, serials)
    if sent and not isinstance(orders[0].ctx, StepContext):  # it may wait for an approval too
        return [order.service.wait(ctx, order.config, request) for order, request in sent]
    _wait_for_all(ctx, sent)
    return [
        order.service.read_answer(one) if isinstance(one, CommandRequest) else one
        for order, one in pairs
    ]


def _list_awaited_serials(ctx: CLIContext, orders: Sequence[_Order]) -> dict[str, int]:
    """Return, by label, the certificates whose revocation would reload their server once more.

    Giving up a name revokes the certificate, and the CRL that says so comes seconds later. If a
    service of the same server reads CRLs, one reload can load that and the new certificates.
    """
    releasing = [order for order in orders if order.released and order.config.server]
    if not releasing or path_checks.exists(ctx.paths.timer):  # which fetches no CRL meanwhile
        return {}
    configs = list_configs(releasing[0].service.directory)
    reading = {config.server for config in configs if config.crl_reload is not False}
    return {
        order.config.label: int(leaf.serial, 16)
        for order in releasing
        if order.config.server in reading
        and (leaf := order.service.read_leaf())
        and not set(order.released).isdisjoint(leaf.names)
    }


def _wait_for_crl(ctx: CLIContext, serials: Sequence[int]) -> None:
    """A CRL that is later than this only costs its own reload."""
    from broker.common.certfiles import crls  # noqa: PLC0415 (slow import)

    def poll() -> bool | None:
        with suppress(OSError):
            pem = (ctx.paths.trust / "crl.pem").read_bytes()
            return all(crls.lists_serial(pem, serial) for serial in reversed(serials)) or None
        return None

    poll_until_result_or_timeout(poll, CRL_WAIT_MS)


def _hand_over(order: _Order) -> CommandRequest | ServiceStatus | MeshError:
    """Return the request with its ID, or the status of a service that needs none."""
    service = order.service
    try:
        if order.released and not service.release(order.ctx, order.released):
            order.ctx.screen.print_note(
                f"{service.label} does not have {', '.join(order.released)}"
            )
            return service.read_status()
        return service.submit(order.config, order.request)
    except MeshError as error:
        return error


def _wait_for_all(ctx: CLIContext, sent: Sequence[tuple[_Order, CommandRequest]]) -> None:
    def poll() -> bool | None:
        return all(order.service.read_answer(request) for order, request in sent) or None

    certs.wake_node(ctx)
    timeout_ms = max((certs.compute_timeout_ms(order.config) for order, _ in sent), default=0)
    timeout_ms += TIME_PER_SERVICE_MS * len(sent)
    poll_until_result_or_timeout(poll, ctx.get_timeout_ms_or_default(timeout_ms))
