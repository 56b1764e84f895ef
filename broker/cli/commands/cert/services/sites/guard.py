"""Connect a site with `--allow` to this host's check, which admits whom the mesh lists."""

from contextlib import suppress

import click

from broker.cli.api import service_grants, site_list
from broker.cli.commands.cert.services.sites import options, predecessors
from broker.cli.commands.cert.services.sites.planning import Plan
from broker.cli.context import CLIContext
from broker.cli.node import container_gateway
from broker.cli.node.privileges import run_as_root_if_started_as_root
from broker.cli.node.settings_change import change_settings, print_settings_change_notes
from broker.cli.service import check_socket, control
from broker.common import path_checks
from broker.common.deploy import containers
from broker.common.deploy.service import ServiceDescription
from broker.common.errors import ConflictError, MeshError
from broker.common.proxy import site_records
from broker.common.proxy.process import Proxy
from broker.common.proxy.templates import HTTPS_PORT
from broker.common.sentences import with_sudo
from broker.common.settings.advertised_addresses import (
    WILDCARD_ADDRESSES,
    join_host_port,
    split_host_and_port,
)
from broker.common.settings.validation import is_loopback
from broker.wire.certificates.deployments import DEFAULT_CHECK_ADDRESS


def choose_address(ctx: CLIContext, proxy: Proxy, config: ServiceDescription) -> str:
    """Return where the proxy will reach the check. One that is on is never moved."""
    if path_checks.exists(ctx.paths.timer):
        raise ConflictError(
            "this host runs from a timer, so it cannot answer a proxy",
            hint="use --allow on a host that is always up",
        )
    record = site_records.read(config.label)
    current = ctx.settings.listen.check
    address = current or (record.check if record else "") or DEFAULT_CHECK_ADDRESS
    host, port = split_host_and_port(address)
    if host in WILDCARD_ADDRESSES or (proxy.has_own_network and is_loopback(host)):
        near = _find_gateway(proxy) if proxy.has_own_network else "127.0.0.1"
        address = join_host_port(near, port)
        if current and is_loopback(host):
            raise ConflictError(
                f"{proxy.title} cannot reach this host's check at {current}; nothing was changed",
                hint=t"move it, give the new address to every proxy that asks it, and repeat this "
                t"command: "
                t"{with_sudo(ctx.format_command(f'trust check --enable --listen {address}'))}",
            )
    try:  # the node can write its settings
        return options.normalize_address(address)
    except click.BadParameter:
        raise ConflictError(
            f"a site cannot ask the check at {address!r}", hint="set listen.check to ADDRESS:PORT"
        ) from None


def _find_gateway(proxy: Proxy) -> str:
    assert proxy.container is not None
    provider = containers.find_network_provider(proxy.engine, proxy.container)
    if not (gateway := container_gateway.find(proxy.engine, provider)):
        raise ConflictError(
            f"{proxy.title} cannot reach the check, because this host is not its gateway",
            hint="start it on a bridge network that is not internal, or on the host's network",
        )
    return gateway


def preview(ctx: CLIContext, plan: Plan, allowed: tuple[str, ...]) -> str:
    """Refuse unknown names and harm to other sites, and return the sentences for the question."""
    if not plan.starts_list:
        return ""
    if not plan.new.is_kept:  # its fragment's plan has covered that
        plan.current.require_harmless_guard(plan.new.names, HTTPS_PORT)
    api = ctx.create_api_client()
    names = predecessors.join(plan.new.names, plan.new.predecessor_names)
    visitors = site_list.start(api, plan.new.label, allowed, dry_run=True, dns_names=names)
    remark = f" The list has {site_list.describe(visitors)}."
    if not ctx.settings.listen.check:
        remark += f" This turns on the host's revocation check, at {plan.new.check}."
    return remark


def prepare(
    ctx: CLIContext, plan: Plan, allowed: tuple[str, ...], *, is_foreign: bool = False
) -> None:
    """Provide what a site will ask for.

    Its service must have a grant, unless the site's certificate `is_foreign`: not from this CA.
    """
    api = ctx.create_api_client()
    label = plan.new.label
    names = predecessors.join(plan.new.names, plan.new.predecessor_names)
    if plan.starts_list:
        site_list.start(
            api, label, allowed, dry_run=False, adds_service=is_foreign, dns_names=names
        )
    elif plan.new.check and is_foreign and has_lost_grant(ctx, label):
        site_list.start(api, label, (), dry_run=False, adds_service=True, dns_names=names)
    if plan.new.check and not ctx.settings.listen.check:
        _start_check(ctx, plan.new.check)


def has_lost_grant(ctx: CLIContext, label: str) -> bool:
    """That happens in a restore or a new mesh. A site that needs no change needs no primary."""
    with suppress(MeshError):
        return not service_grants.exists(ctx.create_api_client(), label)
    return False


def _start_check(ctx: CLIContext, address: str) -> None:
    """Turn the check on, and have systemd hold its port, where no other program may answer."""
    print_settings_change_notes(ctx, change_settings(ctx, {"listen.check": address}))
    unit = control.find_installed_systemd_unit(ctx.home)
    if unit is not None and unit.system:
        with suppress(MeshError, OSError), run_as_root_if_started_as_root():
            check_socket.update(unit, address)  # the check also works without
