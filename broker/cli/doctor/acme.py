"""Check that ACME clients can reach whichever CA node is primary, if ACME is enabled."""

from collections.abc import Iterator

from broker.cli.acme.dns_check import find_ca_dns_problems, format_enable_acme_hint
from broker.cli.doctor import health
from broker.cli.doctor.context import DoctorContext
from broker.cli.doctor.finding import Finding
from broker.cli.node.readiness import accepts_tcp_connections, is_mesh_port_reachable
from broker.common.errors import MeshError
from broker.common.sentences import Command, Sentence
from broker.common.settings.advertised_addresses import join_host_port
from broker.common.text import abbreviate_list
from broker.wire.certificates.acme import ACMEEndpointsView, GetACMEEndpoints
from broker.wire.node import NodeEndpoint

NAME = "acme"


def check_dns_and_reachability(node: DoctorContext) -> Iterator[Finding]:
    """Check the ACME server's DNS name and connect to each CA node's ACME port."""
    if not node.settings.listen.acme:
        return
    try:
        acme = node.call(GetACMEEndpoints())
    except MeshError:
        yield Finding(NAME, "skip", "requires a running node")
        return
    findings = list(_check_dns(node, acme))
    findings += filter(None, (_check_acme_port(holder, acme.port) for holder in acme.holders))
    hosts = abbreviate_list(holder.host for holder in acme.holders)
    yield from findings or [
        Finding(NAME, "ok", f"{acme.name or 'the ACME endpoint'} points to {hosts}")
    ]


def _check_dns(node: DoctorContext, acme: ACMEEndpointsView) -> Iterator[Finding]:
    """Yield the records that standbys miss, and then what only this host's lookup shows."""
    problems = health.list_for_check(node, NAME)
    yield from (health.to_finding(NAME, problem) for problem in problems)
    reported = {problem.subject for problem in problems}
    for detail, hint, omitted_host in find_ca_dns_problems(acme):
        if omitted_host not in reported:
            yield Finding(NAME, "warn", detail, hint)


def _check_acme_port(holder: NodeEndpoint, port: int) -> Finding | None:
    """Return a warning if a CA node's ACME port is unreachable, and otherwise None.

    The warning suggests enabling ACME only if the host answers on its mesh port.
    """
    endpoints = [join_host_port(address, port) for address in holder.addresses]
    if not endpoints or any(map(accepts_tcp_connections, endpoints)):
        return None
    if not is_mesh_port_reachable(holder):
        detail = f"{holder.host} is unreachable, so its ACME endpoint was not checked"
        hint = Sentence(
            t"{Command('certmesh up', on=holder.host)}; if it is already running, check the network"
        )
        return Finding(NAME, "warn", detail, hint)
    detail = (
        f"the ACME endpoint on {holder.host} is unreachable at {endpoints[0]}: ACME clients cannot "
        "get certificates while it is primary"
    )
    return Finding(NAME, "warn", detail, format_enable_acme_hint(port))
