"""Look up the `.local` names of this host's services on the LAN, and say what they lack."""

import contextlib
from collections.abc import Collection, Iterator, Sequence
from ipaddress import ip_address, ip_network
from typing import TYPE_CHECKING

from broker.cli.node import supervisord_conf
from broker.common import path_checks
from broker.common.deploy.service import ServiceDescription, list_configs, read_status
from broker.common.display.name_resolution import NameResolution
from broker.common.host import addresses, container, resolver, service_files
from broker.common.mdns.messages import Address
from broker.common.runtime.paths import Paths
from broker.common.sentences import Command, Sentence, Wording
from broker.common.settings.probe_target import parse_tls_probe_target
from broker.common.settings.sections import Settings
from broker.wire.hostname import is_ip_address
from broker.wire.ids import Service

if TYPE_CHECKING:
    from broker.common.mdns.lookup import Answer

NEEDS_DNS = "use a DNS name, or announce it with another program"
_LOOPBACK = "127.0.0.0/8"


def ask(settings: Settings, names: Collection[str]) -> dict[str, Answer] | None:
    """Return the LAN's answers, or None if this host cannot or must not use mDNS."""
    if not names:
        return {}
    from broker.common.mdns import lookup, sockets  # noqa: PLC0415 (zeroconf is slow to import)

    with contextlib.suppress(OSError):
        if settings.discovery.mdns and (links := sockets.list_links(settings.discovery.interfaces)):
            return lookup.ask(links, names)
    return None


def explain_no_lan(settings: Settings) -> str:
    """Say why `ask` has returned None."""
    if not settings.discovery.mdns:
        return "discovery.mdns is off"
    if settings.discovery.interfaces:
        return "it cannot use mDNS at any address in discovery.interfaces"
    if container.is_on_bridge_network():
        return "this container seems to be on a bridge network"
    return "it has no LAN on which it can use mDNS"


def find_obstacle(paths: Paths) -> str:
    """Say why this node runs no announcer, or return ""."""
    if path_checks.exists(paths.timer):
        return "its node runs from a timer"
    if supervisord_conf.lacks_program(paths, Service.ANNOUNCER):
        return f"{paths.supervisord} lacks the announcer"
    return ""


def list_announced(paths: Paths, settings: Settings) -> list[str]:
    """Return the names that stop resolving without this node."""
    directory = paths.certificates / service_files.SERVICES_DIR
    configs = list_configs(directory) if settings.discovery.mdns else []
    return sorted({name for one in configs for name in read_status(directory, one.label).announced})


def is_ended(paths: Paths, config: ServiceDescription) -> bool:
    """Return whether a service has given up its names, which no `cert edit` brings back."""
    return read_status(paths.certificates / service_files.SERVICES_DIR, config.label).is_ended


def is_on_this_host(config: ServiceDescription, unresolved: Collection[str] = ()) -> bool:
    """Return False if all probes of a service go to another machine, such as a printer.

    A probe may have one of the service's names that nothing answers for yet. Those in `unresolved`
    mean this host if it reloads the service, and otherwise a device that is switched off.
    """
    hosts = {parse_tls_probe_target(probe).host for probe in config.probes}
    own = {*config.announced, *(unresolved if config.unit or config.container else ())}
    if not hosts or not hosts.isdisjoint({"localhost", *own}):
        return True
    answers = resolver.resolve_all(host for host in hosts if not is_ip_address(host))
    found = {*filter(is_ip_address, hosts)}.union(*answers.values())
    here = (*addresses.list_all_addresses(), *addresses.list_internal_networks(), _LOOPBACK)
    return any(ip_address(one) in ip_network(network) for one in found for network in here)


def list_strangers(answer: Answer) -> list[Address]:
    """Return the addresses in an answer that are not this host's, IPv4 first."""
    return _sort(answer.addresses - addresses.list_all_addresses())


def _sort(found: Collection[Address]) -> list[Address]:
    return sorted(found, key=lambda one: (one.version, one.packed))


def check(
    paths: Paths, settings: Settings, services: Sequence[tuple[ServiceDescription, Sequence[str]]]
) -> Iterator[NameResolution]:
    """Look up the `.local` names of services, which are given with them."""
    answers = ask(settings, {name for _, names in services for name in names})
    for config, names in services:
        yield from judge(paths, settings, config, names, answers)


def judge(
    paths: Paths,
    settings: Settings,
    config: ServiceDescription,
    names: Sequence[str],
    answers: dict[str, Answer] | None,
) -> Iterator[NameResolution]:
    """Describe the `.local` names of a service from the result of `ask`."""
    is_here = not names or is_on_this_host(config, [n for n in names if n not in (answers or ())])
    for name in names:
        if answers is None:
            detail = f"this host does not announce it, because {explain_no_lan(settings)}"
            yield NameResolution(name, "unknown", detail, hint=NEEDS_DNS if is_here else "")
        elif name in answers:
            yield _describe_answer(config, name, answers[name], is_here=is_here)
        elif not is_here:
            hint: Wording = "the service runs on another machine, so have that one announce it"
            yield NameResolution(name, "unresolved", "nothing answers for it", hint=hint)
        elif is_ended(paths, config):
            yield NameResolution(name, "unresolved", "the service's certificate is revoked")
        elif path_checks.exists(paths.timer):
            detail = f"this host does not announce it, because {find_obstacle(paths)}"
            yield NameResolution(name, "unresolved", detail, hint=NEEDS_DNS)
        else:
            hint = Sentence(t"to announce it, run: {Command(f'certmesh cert edit {config.label}')}")
            yield NameResolution(name, "unresolved", "nothing answers for it", hint=hint)


def _describe_answer(
    config: ServiceDescription, name: str, answer: Answer, *, is_here: bool
) -> NameResolution:
    strangers = list_strangers(answer)
    address = str((strangers or _sort(answer.addresses))[0])
    if not (strangers and is_here):
        return NameResolution(name, "resolves", f"{address} answers for it on this subnet", address)
    hint: Wording = Sentence(
        t"rename that machine, or the service: "
        t"{Command(f'certmesh cert edit {config.label} --add-name NEW.local --remove-name {name}')}"
    )
    if answer.is_marked and name in config.announced:
        hint = "this host takes over when that one stops announcing it"
    return NameResolution(name, "elsewhere", f"{address} answers for it", address, hint)
