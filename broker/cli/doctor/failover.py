"""Check mesh membership, standby readiness and peer discovery."""

from collections.abc import Iterator, Sequence

from broker.cli.doctor import health
from broker.cli.doctor.context import DoctorContext
from broker.cli.doctor.finding import Finding
from broker.cli.node.options import LOCALHOST, derive_node_name_from_hostname
from broker.cli.node.readiness import is_mesh_port_reachable
from broker.common.display import standby_text, survival
from broker.common.display.formatting import format_count
from broker.common.display.rejoin_hint import describe_rejection, format_rejoin_hint, is_named_after
from broker.common.errors import MeshError
from broker.common.sentences import Command, FormatCommand, Sentence, Wording
from broker.common.settings.advertised_addresses import join_host_port
from broker.common.text import abbreviate_list
from broker.wire.cluster.failover_probes import ListPeers, PeersView
from broker.wire.monitoring.problems import ProblemCode
from broker.wire.node import NodeEndpoint, StatusView

MESH = "mesh"
STANDBY = "standby"
DISCOVERY = "discovery"
NEEDS_MEMBERSHIP = "requires a host that the mesh accepts"


def check_mesh_membership(node: DoctorContext) -> Iterator[Finding]:
    """Check that the mesh still accepts this node. Yield nothing if all is well."""
    if node.status is not None:
        yield from evaluate_membership(node.status, node.format_command)
        yield from evaluate_host_name_mismatch(node.status, derive_node_name_from_hostname())


def evaluate_membership(view: StatusView, format_command: FormatCommand) -> Iterator[Finding]:
    """Yield a failure if the mesh rejects this node or it is blocked from being primary."""
    node = view.node
    if node.put_out:
        rejoin_hint: Wording = format_rejoin_hint(
            node.host, node.member_id, node.put_out, node.put_out_reason, format_command
        )
        for problem in view.problems:  # only the broker knows whether the mesh has another CA
            if problem.code == ProblemCode.NODE_REMOVED and node.role != "member":
                rejoin_hint = problem.action.marked_text if problem.action else rejoin_hint
        state = describe_rejection(node.put_out_reason)
        yield Finding(MESH, "fail", f"this host is {state}: {node.put_out}", rejoin_hint)
    if node.held:
        yield Finding(MESH, "fail", node.marked_held)


def evaluate_host_name_mismatch(view: StatusView, hostname: str) -> Iterator[Finding]:
    """Yield a note if the member name differs from the host name, which may be intended."""
    host = view.node.host
    if view.node.role != "member" or view.node.put_out:
        return
    if hostname == LOCALHOST or is_named_after(host, hostname):
        return
    detail = f"its name in the mesh is {host}, but its hostname is {hostname}"
    hint = Sentence(
        t"if this is unintended, run "
        t"{Command(f'certmesh host rename {host} {hostname}', on='the primary')}"
    )
    yield Finding("name", "skip", detail, hint)


def check_standby_readiness(ctx: DoctorContext) -> Iterator[Finding]:
    """On a CA node, check the standbys. On any other node, connect to every CA node."""
    if ctx.status is None:
        yield Finding(STANDBY, "skip", "requires a running node")
        return
    node = ctx.status.node
    if node.put_out:
        yield Finding(STANDBY, "skip", NEEDS_MEMBERSHIP)
    elif node.mesh is not None and node.role == "member":
        unreachable = [
            endpoint for endpoint in node.key_holders if not is_mesh_port_reachable(endpoint)
        ]
        yield from evaluate_key_holder_reachability(node.key_holders, unreachable)
    elif problems := health.list_for_check(ctx, STANDBY):
        yield from (health.to_finding(STANDBY, problem) for problem in problems)
    else:
        yield from evaluate_standby_readiness(
            ctx.status, ctx.format_command("standby nominate HOST")
        )


def evaluate_key_holder_reachability(
    holders: Sequence[NodeEndpoint], unreachable: Sequence[NodeEndpoint]
) -> Iterator[Finding]:
    """Yield a warning for each CA node that this member cannot reach."""
    for endpoint in unreachable:
        addresses = abbreviate_list(
            join_host_port(address, endpoint.mesh_port) for address in endpoint.addresses
        )
        detail = (
            f"{endpoint.host} is unreachable at {addresses}: this host cannot reach the CA while "
            f"{endpoint.host} is primary"
        )
        hint = Sentence(
            t"{Command('certmesh up', on=endpoint.host)}; if it is already running, check "
            t"firewalls and routes"
        )
        yield Finding(STANDBY, "warn", detail, hint)
    if not unreachable:
        names = abbreviate_list(endpoint.host for endpoint in holders) or "-"
        yield Finding(STANDBY, "ok" if holders else "skip", f"key holders: {names}")


def evaluate_standby_readiness(view: StatusView, nominate_command: Wording) -> Iterator[Finding]:
    """Describe standbys that the broker has no problem with, or suggest `nominate_command`."""
    if view.node.mesh is None:
        yield Finding(STANDBY, "skip", "this host is not a member of any mesh")
    elif view.node.storage and not view.standbys:
        yield Finding(STANDBY, "skip", "the standbys are unknown while the ledger is unavailable")
    elif not standby_text.list_standbys(view.standbys):
        yield Finding(
            STANDBY,
            "skip",
            "no standby is configured, so failover is not possible",
            nominate_command,
        )
    elif loss := survival.explain_database_loss(view):
        yield Finding(STANDBY, "warn", loss, survival.DATABASE_HINT)
    elif partitioned := [
        standby for standby in standby_text.list_standbys(view.standbys) if standby.missed_by
    ]:
        for standby in partitioned:
            hint = Command("certmesh doctor", on=standby.missed_by[0])
            yield Finding(
                STANDBY,
                "warn",
                standby_text.describe_cut_off_members(standby),
                hint,
            )
    elif ready := [
        standby_text.format_standby_summary(standby)
        for standby in view.standbys
        if standby.state == "ready"
    ]:
        mode = view.takeover.mode if view.takeover else None
        if mode == "unwitnessed":
            yield Finding(
                STANDBY, "warn", survival.describe(view).text, Command("certmesh host list")
            )
        else:
            condition = " once you promote it" if mode == "manual" else ""
            yield Finding(STANDBY, "ok", f"{abbreviate_list(ready)} can take over{condition}")
    else:
        yield Finding(STANDBY, "skip", "no standby is ready", Command("certmesh standby list"))


def check_peer_discovery(node: DoctorContext) -> Iterator[Finding]:
    """Check which nodes mDNS finds and which CA nodes this node can reach."""
    if node.status is not None and node.status.node.put_out:
        yield Finding(DISCOVERY, "skip", NEEDS_MEMBERSHIP)
        return
    try:
        view = node.call(ListPeers())
    except MeshError:
        yield Finding(DISCOVERY, "skip", "requires a running node")
        return
    yield from evaluate_peer_discovery(view, mdns=node.settings.discovery.mdns)


def evaluate_peer_discovery(view: PeersView, *, mdns: bool) -> Iterator[Finding]:
    """Yield a warning for each unreachable peer, then the mDNS finding."""
    unreachable = [probe for probe in view.sightings if probe.claim is None]
    for probe in unreachable:
        location = f" at {probe.address}" if probe.address else ""
        hint: Wording = Sentence(
            t"{Command('certmesh status', on=probe.host)}; also check for a firewall blocking its "
            t"port"
        )
        detail = f"cannot reach {probe.host}{location}: {probe.error or 'no response'}"
        yield Finding(DISCOVERY, "warn", detail, hint)
    reports = [probe.claim for probe in view.sightings if probe.claim is not None]
    reached = [report.host for report in reports]
    if not mdns:
        yield Finding(DISCOVERY, "skip", "mDNS is disabled ([discovery] mdns)")
    elif view.hints:
        yield Finding(DISCOVERY, "ok", f"mDNS found {format_count(len(view.hints), 'host')}")
    elif reached and all(report.role != "primary" for report in reports):
        yield Finding(
            DISCOVERY, "skip", "only the primary announces itself, and this host is the primary"
        )
    elif reached:
        detail = (
            f"mDNS found no hosts, but {abbreviate_list(reached)} is reachable at its known address"
        )
        hint = "allow multicast on UDP port 5353; mDNS is needed only if addresses change"
        yield Finding(DISCOVERY, "warn", detail, hint)
    elif not unreachable:
        yield Finding(DISCOVERY, "skip", "not checked: no other CA host was contacted")
