"""The names of a `cert add`: choose them, ask for more, drop some, and undo a refused request."""

import os
from contextlib import suppress

from msgspec.structs import replace

from broker.cli.api import service_grants
from broker.cli.commands.cert.services import node_requests
from broker.cli.commands.cert.services.certs import ServiceFiles, build_incomplete_error
from broker.cli.commands.cert.services.changes import ServiceChange
from broker.cli.commands.cert.services.lockstep import Task
from broker.cli.context import CLIContext
from broker.cli.node.certificates import filter_names_permitted_by_chain
from broker.cli.node.privileges import run_as_root_if_started_as_root
from broker.common import path_checks
from broker.common.deploy.service import (
    CommandRequest,
    ServiceDescription,
    ServiceStatus,
    list_configs,
)
from broker.common.errors import ConflictError, ForbiddenError, MeshError
from broker.common.sentences import Command, Sentence, Wording
from broker.wire import stored_wording
from broker.wire.stored_wording import read_commands


def default_to_label(
    ctx: CLIContext, service: ServiceFiles, config: ServiceDescription, change: ServiceChange
) -> ServiceChange:
    """Give a new server that has no other name its SERVICE as the name, if the CA permits that.

    Any other service keeps waiting for a grant, as it does if the primary cannot be asked.
    """
    label = config.label
    if change.names or change.removed or config.source or config.use == "client":
        return change
    if "." not in label or service.read_leaf():
        return change
    chain = ctx.paths.certificates / service.host / "live" / "chain.pem"
    try:
        if service_grants.exists(ctx.create_api_client(), label):
            return change
        is_permitted = filter_names_permitted_by_chain(chain, [label])
    except MeshError, OSError:
        note: Wording = (
            f"cannot tell now whether {label} has a grant; to ask for that name, add --name {label}"
        )
    else:
        if is_permitted:
            return change._replace(names=(label,))
        note = Sentence(
            t"{label} cannot be the certificate's name, because it is outside the CA's domains; "
            t"to see them, run {Command('certmesh ca show', on='the primary')}"
        )
    ctx.screen.print_note(note)
    return change


def request_more(
    ctx: CLIContext,
    service: ServiceFiles,
    config: ServiceDescription,
    previous: ServiceDescription,
    change: ServiceChange,
) -> Task[tuple[ServiceStatus, tuple[str, ...]]]:
    """Obtain the new names while the service keeps its `previous` options.

    The options have to wait, because the node cannot undo what root sets up for them if a denial
    comes after the command has exited. Return the status, and the names that remain to be removed.

    Raises:
        ConflictError: The names were refused, or have not been granted yet.
    """
    earlier = service.read_request()
    removed = change.removed
    was_waiting = service.read_status().wants_names
    request = replace(earlier, names=change.names, renew=False, names_only=True)
    status = yield from node_requests.submit(ctx, service, previous, request)
    summary = f"{config.label} was not changed"
    is_cause = status and _is_cause(removed, status.refusal_names, status.refusal)
    if is_cause and service.release(ctx, removed):
        summary = f"{config.label} only gave up {', '.join(removed)}"
        removed = ()
        status = yield from node_requests.submit(ctx, service, previous, request)
    if status and status.refusal:
        service.submit(previous, replace(request, names=earlier.names if was_waiting else ()))
        hint = "choose other names or have these granted; then repeat this command"
        raise ConflictError(t"{summary}: {read_commands(status.refusal)}", hint=hint)
    if status is None or status.wants_names:
        error = build_incomplete_error(ctx, f"{config.label} lacks its new names", status)
        if removed or config != previous:
            hint = "once it has them, repeat this command to apply the other changes"
            raise ConflictError(
                error.marked_detail,
                hint=t"{read_commands(status.hint)}; {hint}" if status and status.hint else hint,
            )
        raise error
    return status, removed


def is_ready_to_drop(names: tuple[str, ...], status: ServiceStatus | None) -> bool:
    """Return whether the certificate, which dropping a name revokes, can then be replaced."""
    if status is None or status.awaits_approval:
        return False
    report = status.report
    if report.step == "issue":
        return _is_cause(names, status.fault_names, report.detail)
    return report.state != "failed"


def _is_cause(names: tuple[str, ...], refused: tuple[str, ...], refusal: str) -> bool:
    """Return whether the CA objects to one of the names, such as an address that has moved."""
    if refused:
        return not set(names).isdisjoint(refused)
    return any(stored_wording.quotes_name(refusal, name) for name in names)


def withdraw(
    ctx: CLIContext,
    service: ServiceFiles,
    config: ServiceDescription,
    request: CommandRequest,
    status: ServiceStatus,
) -> ConflictError:
    """Take back a new service whose names the CA has refused, and return the error."""
    if path_checks.is_symlink(service.path / "live"):  # the command was repairing its damaged files
        service.save(config, replace(request, names=()))
        summary = f"{config.label} was set up again, but keeps its names"
    else:
        service.delete(ctx, keep_files=_may_be_in_use(config))
        summary = f"{config.label} was not added"
    hint = Sentence(
        t"{read_commands(status.remedy) or 'choose other names'}; then repeat this command"
    )
    return ConflictError(t"{summary}: {read_commands(status.fault)}", hint=hint)


def clear_withdrawn(ctx: CLIContext, service: ServiceFiles, place: str) -> None:
    """Undo an earlier `cert add` with this label or directory that was refused after it exited."""
    for config in list_configs(service.directory, withdrawn=True):
        if config.label == service.label or (place and config.place == place):
            with suppress(ForbiddenError):  # what root has set up is unused, and can stay
                replace(service, label=config.label).delete(ctx, keep_files=_may_be_in_use(config))


def _may_be_in_use(config: ServiceDescription) -> bool:
    """After `join --again`, a service that has no certificate still has its earlier copies."""
    with run_as_root_if_started_as_root():
        return not config.created or os.path.lexists(f"{config.place}/key.pem")
