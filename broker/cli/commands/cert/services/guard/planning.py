"""Decide what a kept site's fragment would be. Nothing is changed here. Call this as root."""

import shlex

from msgspec.structs import replace

from broker.cli.commands.cert.services import container as service_container
from broker.cli.commands.cert.services.guard import tls_end
from broker.cli.commands.cert.services.sites import guard, planning, predecessors
from broker.cli.commands.cert.services.sites.planning import Plan
from broker.cli.context import CLIContext
from broker.common.deploy import add_command
from broker.common.deploy.service import ServiceDescription
from broker.common.errors import ConflictError
from broker.common.proxy import process, site_records, templates
from broker.common.proxy.configuration import Configuration
from broker.common.proxy.fragments import kept
from broker.common.proxy.process import Proxy
from broker.common.proxy.site_records import SiteRecord, Trial
from broker.common.sentences import with_sudo
from broker.wire.hosts.replacement import KeptSite


def require_free(
    ctx: CLIContext, label: str, name: str, previous: ServiceDescription | None
) -> None:
    """Refuse a label that means something else, and a name that has another service."""
    for other in site_records.list_all():
        if name in other.names and other.is_written and not other.is_kept:
            edit = with_sudo(ctx.format_command(f"cert edit {other.label} --allow NAME"))
            raise ConflictError(
                f"{name} is a site from cert add --backend; nothing was changed",
                hint=t"to give it a list, run: {edit}",
            )
        if name in other.names and other.is_kept and other.label != label:
            raise ConflictError(
                f"{name} already has the guard {other.label}; nothing was changed",
                hint="omit --label",
            )
    record = site_records.read(label)
    is_other_site = record is not None and record.names != (name,)
    is_other_service = previous is not None and not (previous.kept and previous.kept.name == name)
    if is_other_site or is_other_service:
        raise ConflictError(
            f"this host already has a service {label}; nothing was changed",
            hint=f"give the guard another name, as with --label {label[:57]}-guard",
        )


def find_proxy(ctx: CLIContext, label: str, site: KeptSite) -> Proxy:
    """Return the proxy that the options name, or else the one that has the guard."""
    record = site_records.read_own(ctx.home, label)
    if record and not (site.container or site.proxy):
        site = record.kept_site
    if site.container:
        entered = ServiceDescription(label, container=site.container)
        proxy = process.inspect_container(*service_container.find(ctx, entered))
    else:
        site = replace(site, proxy=site.proxy or process.choose_on_host(process.ALL_KINDS))
        proxy = process.find(site.proxy)
    if proxy is None:
        raise process.build_stopped_error(site.proxy, site.container)
    if site.proxy not in {"", proxy.kind}:
        raise ConflictError(f"{site.container} runs {proxy.kind}", hint="omit --for")
    return proxy


def build(ctx: CLIContext, current: Configuration, config: ServiceDescription) -> Plan:
    assert config.kept is not None
    proxy = current.proxy
    if not proxy.find_public_port():
        raise ConflictError(
            f"{proxy.title} does not publish its port 443, so the site cannot be tested",
            hint="publish it, as 0.0.0.0:443:443; a guard cannot work if a tunnel ends TLS first",
        )
    tls_end.require_https(current, config.kept.name)
    file = kept.load(current).choose_file(config.label)
    old = site_records.read(config.label)
    if old and old.is_written:
        planning.require_same_site(ctx, old, proxy, file)
    new = SiteRecord(
        label=config.label,
        home=str(ctx.home),
        command=shlex.join(add_command.list_words(config)),
        proxy=proxy.kind,
        file=str(file),
        place="",
        names=(config.kept.name,),
        backend=config.backend,
        container=proxy.container.plain_name if proxy.container else "",
        engine=proxy.engine,
        check=guard.choose_address(ctx, proxy, config),
        tested=old.tested if old else (),
        is_kept=True,
        predecessor_names=predecessors.read_names(old, config.backend),
        **config.site_options,
    )
    is_adopted = False
    if old is None or not old.is_written:
        old = _adopt(new)
        is_adopted = bool(old.text)
    planning.require_unedited(ctx, old)
    trial = _plan_fragment(kept.KeptGuard(current, new), old, new)
    plan = Plan(current, old, replace(new, text=old.text), trial, is_adopted)
    if plan.is_needed:
        planning.require_safe_reload(current)
    return plan


def _plan_fragment(own: kept.KeptGuard, old: SiteRecord, new: SiteRecord) -> Trial:
    """What is wrong with a site that already uses a fitting fragment is reported as its gaps."""
    try:
        return own.fragments.plan(own.site, own.file)
    except ConflictError:
        is_fitting = (old.check, old.user_header) == (new.check, new.user_header)
        if old.text and is_fitting and own.is_referenced() and own.list_gaps():
            return Trial(old.text)
        raise


def _adopt(new: SiteRecord) -> SiteRecord:
    """Return the record for what is at a new fragment's path, as after a restore."""
    text = new.read_file() or ""
    if text and not templates.is_unedited(text, new.label):
        raise ConflictError(
            f"{new.file} exists, but is not a recorded or unedited guard; nothing was changed",
            hint="empty that file without reloading the proxy, and repeat this command",
        )
    return replace(new, text=text)
