"""What `cert add --backend` tells the user before it changes anything."""

import json
import shlex
import socket
from contextlib import suppress
from http import HTTPStatus
from ipaddress import ip_network
from pathlib import Path

from broker.cli.commands.cert.services.changes import SiteResult
from broker.cli.commands.cert.services.container import SELINUX
from broker.cli.commands.cert.services.sites import options
from broker.cli.commands.cert.services.sites.planning import Plan
from broker.cli.context import CLIContext
from broker.common import path_checks
from broker.common.host import listeners
from broker.common.proxy import answers, nginx, templates
from broker.common.proxy.configuration import Configuration, Route
from broker.common.proxy.process import Proxy
from broker.common.proxy.site_records import SiteRecord
from broker.common.proxy.templates import HTTPS_PORT
from broker.common.runtime.exit_codes import Exit
from broker.common.sentences import Command, Sentence, Wording, with_sudo
from broker.common.settings.advertised_addresses import join_host_port, split_host_and_port
from broker.common.settings.validation import is_loopback
from broker.wire.monitoring.problems import ProblemCode

SCHEMA = "cert-site-plan"


def list_missing_setup(current: Configuration) -> str:
    """Return the lines that a container needs once, before any site, or ""."""
    proxy = current.proxy
    if proxy.container is None:
        return ""
    shared = proxy.shared_directory
    compose = ""
    if not proxy.translate(shared):
        volume = f"{shared}:{shared}:{'ro,z' if path_checks.exists(SELINUX) else 'ro'}"
        compose += f"volumes:\n  - {json.dumps(volume)}\n"
    if not proxy.find_public_port():
        compose += 'ports:\n  - "443:443"\n'
    lines = f"# In its Compose file, or with -v and -p:\n{compose}" if compose else ""
    if include := current.find_missing_include():
        where = "its Caddyfile" if proxy.kind == "caddy" else "the http block of its nginx.conf"
        lines += f"# At the end of {where}:\n{include}\n"
    return lines


def print_setup(ctx: CLIContext, proxy: Proxy, label: str, lines: str, *, dry_run: bool) -> int:
    ctx.screen.warn(
        ProblemCode.SERVICE_FILES_UNREADABLE,
        f"{proxy.title} needs these lines once, for all its sites. Add them, "
        f"{_describe_recreation(proxy)}, and repeat this command; nothing was changed",
        label,
    )
    if ctx.json:
        payload = {"service": label, "file": "", "text": "", "settings": lines}
        ctx.screen.print_json(SCHEMA, payload | {"changed": False, "dry_run": dry_run})
    else:
        ctx.screen.print_multiline(lines)
    return Exit.ATTENTION


def _describe_recreation(proxy: Proxy) -> str:
    """A plain `up` leaves a container with the old version of a file that is mounted singly."""
    if proxy.container is None or not (service := proxy.container.compose_service):
        return "recreate the container"
    words = (Path(proxy.engine).name, "compose", "up", "-d", "--force-recreate", service)
    return f"run {shlex.join(words)} in its project's directory"


def print_dry_run(ctx: CLIContext, plan: Plan, remark: str) -> int:
    new = plan.new
    if ctx.json:
        payload = {"service": new.label, "file": new.file, "text": plan.trial.text}
        payload |= {"settings": plan.trial.import_line.strip()}
        ctx.screen.print_json(SCHEMA, payload | {"changed": plan.is_needed, "dry_run": True})
        return Exit.OK
    ctx.screen.print_note(_describe_exposure(plan) + remark)
    action = f"would write {_describe_change(plan)}" if plan.is_needed else f"would keep {new.file}"
    ctx.screen.print_note(f"{action}:")
    ctx.screen.print_multiline(plan.trial.text.expandtabs(4))
    return Exit.OK


def confirm(ctx: CLIContext, plan: Plan, remark: str) -> None:
    ctx.screen.print_note(_describe_exposure(plan) + remark)
    ctx.confirm(f"Write {_describe_change(plan)}?")


def describe_reload(proxy: Proxy) -> str:
    cost = ", which closes its open WebSockets" if proxy.kind == "caddy" else ""
    return f"reload {proxy.title}{cost}"


def _describe_change(plan: Plan) -> str:
    caddyfile = plan.trial.caddyfile
    append = f", append an import line to {caddyfile}," if caddyfile else ""
    return f"{plan.new.file}{append} and {describe_reload(plan.current.proxy)}"


def _describe_exposure(plan: Plan) -> Wording:
    site = plan.new
    who = f"on {', '.join(site.networks) or 'your private networks'}"
    if site.networks == options.ANY:
        who = "who can connect to this host, also from the internet,"
    if site.check:
        who = f"who is on the site's list and {who}"
    is_hidden = is_loopback(split_host_and_port(site.backend)[0])
    is_hidden &= not _find_other_listener(plan.current.proxy, site.backend)
    is_hidden &= not plan.old.text or plan.old.backend != site.backend
    is_hidden &= not plan.current.find_forwarders(site.backend)
    now = ", which only this host can reach now" if is_hidden else ""
    text: Wording = f"This lets everyone {who} reach {site.backend}{now}."
    if plan.old.check and not site.check:
        text += " The site no longer asks for a client certificate, and its list does not apply."
    if copied := sorted(filter(nginx.has_address, templates.read_endpoints(plan.trial.text))):
        text += Sentence(
            t" Like your sites, it listens on {', '.join(copied)}; if you change that in them, "
            t"run {Command(f'certmesh cert edit {site.label}')}, or they may stop answering."
        )
    return text


def _find_other_listener(proxy: Proxy, backend: str) -> str:
    """Return where an application on this host also listens for other machines, or ""."""
    host, port = split_host_and_port(backend)
    bound = (
        listeners.list_addresses(port) if is_loopback(host) and not proxy.has_own_network else []
    )
    return next((join_host_port(str(one), port) for one in bound if not one.is_loopback), "")


def add_relay_remark(
    ctx: CLIContext, proxy: Proxy, site: SiteRecord, admitted: tuple[str, ...], result: SiteResult
) -> SiteResult:
    """Say so if the site cannot tell its clients apart, and so admits all of them or none."""
    if not admitted or (relay := answers.find_relay(proxy, site.names[0])) is None:
        return result
    is_refused = not any(relay in ip_network(network) for network in admitted)
    effect = "refuses every client" if is_refused else "admits every client, from any network"
    if site.check and not is_refused:
        effect = "admits those on its list from any network"
    remark = (
        f"{proxy.title} sees all clients as {relay}, because {Path(proxy.engine).name} relays its "
        f"port, so the site {effect}; let a rootful engine manage the firewall, or give the "
        "container the host's network; to admit everyone on purpose, run: "
        + with_sudo(ctx.format_command(f"cert edit {site.label} --network any"))
    )
    return result._replace(remarks=(*result.remarks, remark), refuses_all=is_refused)


def _is_listening(backend: str) -> bool:
    with suppress(OSError, UnicodeError):
        socket.create_connection(split_host_and_port(backend), answers.TIMEOUT_S).close()
        return True
    return False


def list_remarks(proxy: Proxy, site: SiteRecord) -> tuple[str, ...]:
    """Ask for the site as a client does, and return what its operator should know."""
    questions = answers.list_questions(proxy, [Route(site.names[0], HTTPS_PORT, is_tls=True)])
    statuses = {answer.status for answer in answers.ask_all(proxy, questions).values()}
    is_down = bool(statuses & {HTTPStatus.BAD_GATEWAY, HTTPStatus.GATEWAY_TIMEOUT})
    if site.check and not proxy.container:  # the site refuses this request before it tries
        is_down = not _is_listening(site.backend)
    if is_down:
        return (f"nothing answers {proxy.title} at {site.backend}; start the application there",)
    if other := _find_other_listener(proxy, site.backend):
        risk = f"the application also listens on {other}, where clients reach it without HTTPS"
        return (f"{risk}; make it listen only on 127.0.0.1",)
    return ()
