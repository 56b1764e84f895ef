"""Carry out a node's request as root."""

from collections.abc import Iterable, Iterator
from functools import cache
from pathlib import Path

from broker.common.deploy import container_lookup, units
from broker.common.disconnect import messages, sockets
from broker.common.disconnect.messages import Reply, Request, Target
from broker.common.errors import MeshError, NotFoundError
from broker.common.proxy import process, site_records
from broker.common.proxy.templates import HTTPS_PORT

_Connections = dict[sockets.Peer, list[sockets.Accepted]]


def handle(home: Path, request: Request) -> Reply:
    """Close the targets that ask for it, and say which of the others are still connected."""
    by_service: dict[str, list[Target]] = {service: [] for service in request.unknown}
    for target in request.targets:
        by_service.setdefault(target.service, []).append(target)
    list_connections = cache(_list_connections)
    reply = Reply()
    for service, targets in by_service.items():
        try:
            site = site_records.read_own(home, service)
            if site is None or not (site.is_live and messages.names_clients(site)):
                raise NotFoundError(f"this node has no guarded site for {service}")
            connections = list_connections(site.proxy, site.container, site.engine)
            reply.connected.update(_handle_targets(targets, connections))
            if service in request.unknown:
                reply.unknown[service] = _list_unknown(request, service, connections)
        except (MeshError, OSError, units.ReloadError) as error:
            reply.failures[service] = str(error)
    return reply


def _list_connections(kind: str, container: str, engine: str) -> _Connections:
    if container:  # `process.find` would take an engine that does not answer for a stopped proxy
        proxy = process.inspect_container(*container_lookup.find_recorded(engine, container))
    else:
        proxy = process.find(kind)
    return sockets.list_accepted(proxy.program.pid, HTTPS_PORT) if proxy else {}


def _list_unknown(request: Request, service: str, connections: _Connections) -> tuple[int, ...]:
    known = {sockets.parse_client(target.client) for target in request.targets}
    inodes = {one.inode for peer in connections.keys() - known for one in connections[peer]}
    earlier = request.unknown[service]
    return tuple(inodes if earlier is None else inodes.intersection(earlier))[
        : messages.TARGETS_MAX
    ]


def _handle_targets(
    targets: Iterable[Target], connections: _Connections
) -> Iterator[tuple[str, tuple[int, ...]]]:
    for target in targets:
        peer = sockets.parse_client(target.client)
        found = connections.get(peer, []) if peer else []
        if target.inodes:
            found = [accepted for accepted in found if accepted.inode in target.inodes]
        if target.should_close:
            for accepted in found:
                sockets.close(accepted)
        elif found:
            yield target.client, tuple(accepted.inode for accepted in found)
