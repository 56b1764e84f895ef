"""The sites in `check.sites` that belong to a service, and end with it."""

from typing import TYPE_CHECKING

from msgspec.structs import replace

from broker.cli.context import CLIContext
from broker.cli.node.settings_change import change_settings
from broker.display.proxy_configs import get_service_label
from broker.errors import MeshError
from broker.settings.probe_target import parse_tls_probe_target
from broker.wire.problems import ProblemCode

if TYPE_CHECKING:
    from broker.cli.commands.certificates.services.certs import ServiceFiles


def list_own(ctx: CLIContext, service: "ServiceFiles") -> list[str]:
    """Return the sites that use this service's files, and no other service's."""
    others = [replace(service, label=one) for one in service.list_labels() if one != service.label]
    return [
        url
        for url in ctx.settings.check.sites
        if _serves(service, url) and not any(_serves(other, url) for other in others)
    ]


def _serves(service: "ServiceFiles", url: str) -> bool:
    site, config, leaf = parse_tls_probe_target(url), service.read_config(), service.read_leaf()
    if config is None or leaf is None:
        return False
    if service.label == get_service_label(site.host, is_public=True):
        return True
    has_name = not {site.host, f"*.{site.host.partition('.')[2]}"}.isdisjoint(leaf.names)
    ports = {parse_tls_probe_target(probe).port for probe in config.probes}
    # The configuration from `trust check` reads the files of the service with this label.
    return has_name and (site.port in ports or service.label == get_service_label(site.host))


def end(ctx: CLIContext, sites: list[str]) -> None:
    """Stop testing these sites. The check stays on, because a proxy may still ask it."""
    if not sites:
        return
    kept = [url for url in ctx.settings.check.sites if url not in sites]
    shown = ", ".join(url.removeprefix("tcp://") for url in sites)
    try:
        change_settings(ctx, {"check.sites": kept or None})
    except (MeshError, OSError) as error:
        ctx.screen.warn(
            ProblemCode.SERVICE_PROBLEM,
            f"cannot stop testing {shown} ({error}); take it out of check.sites in "
            f"{ctx.settings_file}, and run: {ctx.format_command('reload')}",
        )
        return
    ctx.screen.print_note(f"this host no longer tests that {shown} refuses revoked clients")
    if not kept and ctx.settings.listen.check:
        command = ctx.format_command("trust check --disable")
        ctx.screen.print_note(f"if no proxy asks the revocation check any more: {command}")
