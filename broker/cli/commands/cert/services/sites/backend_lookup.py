"""Turn the backend that the operator typed into the one that the proxy can reach."""

import re
import socket
from contextlib import suppress
from pathlib import Path

from msgspec.structs import replace

from broker.cli.commands.cert.services import changes
from broker.cli.commands.cert.services.sites import backend_peer, backend_socket, planning
from broker.cli.commands.cert.services.sites.backend_trust import UnpinnedError
from broker.cli.context import CLIContext
from broker.cli.node.privileges import run_as_root_if_started_as_root
from broker.cli.terminal.prompt import ask_yes_no
from broker.common.deploy import backend as backends
from broker.common.deploy.backend import LOCALHOST, Backend
from broker.common.deploy.service import ServiceDescription
from broker.common.errors import ConflictError
from broker.common.host import listeners, resolver
from broker.common.proxy import answers, process, site_records
from broker.common.proxy.applications import THIS_HOST
from broker.common.proxy.process import Proxy
from broker.common.sentences import Sentence, with_sudo
from broker.wire.hostname import is_dns_name
from broker.wire.monitoring.problems import ProblemCode

RESOLV_CONF = Path("/etc/resolv.conf")
IPV6_LOOPBACK = "::1"


def complete(ctx: CLIContext, config: ServiceDescription) -> ServiceDescription:
    """Return the description with its backend as the site will have it. Nothing is changed."""
    proxy = None
    if config.container or config.server in process.KINDS:
        with run_as_root_if_started_as_root():
            proxy = process.find(config.server, config.container, config.engine)
    config = replace(config, backend=locate(ctx, config, proxy))
    if proxy and config.verifies_backend:
        record = site_records.read_own(ctx.home, config.label)
        return _settle_trust(ctx, proxy, config, record.names if record else ())
    return config


def locate(ctx: CLIContext, config: ServiceDescription, proxy: Proxy | None) -> str:
    """Return the backend as the proxy sees it."""
    backend = backends.parse(config.backend)
    record = site_records.read_own(ctx.home, config.label)
    before = backends.parse(record.backend) if record and record.text else Backend()
    with run_as_root_if_started_as_root():
        if proxy and backend.socket:
            if backend != before:
                backend = Backend(socket=backend_socket.translate(proxy, backend.socket))
            if obstacle := backend_socket.find_obstacle(proxy, backend.socket):
                ctx.screen.print_note(obstacle)
        elif backend.host == LOCALHOST:
            backend = backend._replace(host=choose_loopback(proxy, backend.port, before))
        elif proxy and (name := find_full_name(proxy, backend, before)):
            ctx.screen.print_note(f"{backend.host} is {name} on this host, so the site uses that")
            backend = backend._replace(host=name)
    return str(backend)


def _settle_trust(
    ctx: CLIContext, proxy: Proxy, config: ServiceDescription, names: tuple[str, ...]
) -> ServiceDescription:
    """Ask and advise before the sites are locked. The plan refuses what still does not verify."""
    is_ca_given = "--backend-ca" in changes.list_given_options()
    try:
        with run_as_root_if_started_as_root():
            choice = planning.choose_trust(ctx, proxy, config, names, is_ca_given=is_ca_given)
    except UnpinnedError as error:
        return _offer_pin(ctx, config, error) or config
    except ConflictError:
        return config
    if isinstance(choice.fault, UnpinnedError) and (
        pinned := _offer_pin(ctx, config, choice.fault)
    ):
        return pinned
    if choice.fault:
        text = Sentence(t"{choice.fault.detail}; {choice.fault.marked_hint}")
        ctx.screen.warn(ProblemCode.SERVICE_PROBLEM, text, config.label)
    elif not choice.is_tested:
        edit = with_sudo(ctx.format_command(f"cert edit {config.label}"))
        ctx.screen.print_note(
            t"{config.backend} does not answer, so its certificate is not tested; once it does, "
            t"run {edit}"
        )
    return config


def _offer_pin(
    ctx: CLIContext, config: ServiceDescription, error: UnpinnedError
) -> ServiceDescription | None:
    """Only a person can vouch for a fingerprint, so --yes does not."""
    if ctx.yes or ctx.json or not ctx.is_interactive:
        return None
    ctx.screen.print_note(error.detail)
    is_accepted = ask_yes_no(ctx, "Is that the application's, and should the site trust only it?")
    return replace(config, backend_ca=error.pin) if is_accepted else None


def choose_loopback(proxy: Proxy | None, port: int, before: Backend) -> str:
    """Return the loopback address that has the port. While none has, a site keeps its own."""
    pid = proxy.program.pid if proxy and proxy.has_own_network else 0
    bound = set(map(str, listeners.list_addresses(port, pid)))
    if bound & {THIS_HOST, "0.0.0.0"}:  # noqa: S104 (nothing is bound)
        return THIS_HOST
    if IPV6_LOOPBACK in bound:
        return IPV6_LOOPBACK
    if "::" in bound:  # the table does not say whether this socket takes IPv4 too
        has_ipv4 = proxy.map_in_network(_takes_ipv4, [port])[0] if proxy else _takes_ipv4(port)
        return THIS_HOST if has_ipv4 else IPV6_LOOPBACK
    return IPV6_LOOPBACK if (before.host, before.port) == (IPV6_LOOPBACK, port) else THIS_HOST


def _takes_ipv4(port: int) -> bool:
    with suppress(OSError):
        socket.create_connection((THIS_HOST, port), answers.TIMEOUT_S).close()
        return True
    return False


def find_full_name(proxy: Proxy, backend: Backend, before: Backend) -> str:
    """Return what a search domain makes of a short name, or "". nginx has no search domains."""
    name = backend.host
    if "." in name or not is_dns_name(name) or proxy.look_up_in_hosts(name):
        return ""
    if proxy.has_own_network and (name == before.host or backend_peer.find_neighbor(proxy, name)):
        return ""
    full = [f"{name}.{domain}" for domain in _list_search_domains()]
    full = list(filter(is_dns_name, full))
    found = resolver.resolve_all([name, *full])
    if not found[name]:  # the machine may be off, and its lease over
        return before.host if before.host in full else ""
    return next((one for one in full if found.get(one, frozenset()) & found[name]), "")


def _list_search_domains() -> list[str]:
    with suppress(OSError):
        text = RESOLV_CONF.read_text("utf-8", "replace").lower()
        for line in re.findall(r"(?m)^(?:search|domain)[ \t]+([^#;\n]*)", text)[-1:]:
            return [domain.rstrip(".") for domain in line.split()]
    return []
