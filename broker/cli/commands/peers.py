"""`certmesh peers`: show probe results for the other CA nodes, and nodes found by mDNS.

Probes are authenticated. mDNS records are not, so they are listed separately.
"""

import click

from broker.cli.context import CLIContext
from broker.cli.options import CommandWithGlobalOptions, pass_session
from broker.cli.terminal.json_output import to_json_value
from broker.wire.cluster.failover_probes import DiscoveredMDNSService, ListPeers, PeerProbeResult
from broker.wire.cluster.signed_statements import KeyHolderRoleReport

PROBE_HEADINGS = ("HOST", "ADDRESS", "ROLE", "STATE", "TERM", "ROW")
DISCOVERED_HEADINGS = ("SERVICE", "ADDRESS", "ROLE", "TERM")


@click.command(cls=CommandWithGlobalOptions)
@pass_session
def peers(ctx: CLIContext) -> None:
    """Show the other CA hosts and those discovered by mDNS."""
    view = ctx.create_api_client().call(ListPeers())
    screen = ctx.screen
    if ctx.json:
        screen.print_json("peers", to_json_value(view))
        return
    if view.sightings:
        screen.print_table(PROBE_HEADINGS, [_format_probe_row(probe) for probe in view.sightings])
    else:
        screen.line("no other CA hosts have been probed")
    if view.hints:
        screen.line()
        screen.line("discovered by mDNS (not verified):")
        screen.print_table(
            DISCOVERED_HEADINGS, [_format_mdns_row(service) for service in view.hints]
        )


def _format_probe_row(probe: PeerProbeResult) -> tuple[str, ...]:
    report = probe.claim
    if report is None:
        return (probe.host, probe.address or "-", "-", probe.error or "no response", "-", "-")
    role = report.role
    state = _describe_peer_state(report)
    return (probe.host, probe.address, role, state, str(report.term), str(report.sequence))


def _describe_peer_state(report: KeyHolderRoleReport) -> str:
    if report.role == "primary":
        return "serving" if report.serving else "pending"
    if report.promotable:
        return "requesting promotion" if report.called else "ready"
    return report.reason or "not ready"


def _format_mdns_row(service: DiscoveredMDNSService) -> tuple[str, ...]:
    address = f"{', '.join(service.addresses) or '-'}:{service.port}"
    return (service.instance, address, service.role or "-", service.term or "-")
