"""Decide what a site's file would be, and refuse what could do harm. Nothing is changed here."""

import difflib
import os
import re
import shlex
from pathlib import Path
from typing import NamedTuple

import click
from msgspec.structs import replace

from broker.cli.commands.cert.services.sites import backend_trust, predecessors, transaction
from broker.cli.context import SETTINGS_FILE, CLIContext
from broker.cli.terminal.usage_error import UsageError
from broker.common import path_checks
from broker.common.deploy import add_command
from broker.common.deploy import backend as backends
from broker.common.deploy.options import NOBODY
from broker.common.deploy.service import ServiceDescription
from broker.common.errors import ConflictError
from broker.common.proxy import kinds, process, site_records, templates
from broker.common.proxy.configuration import Configuration
from broker.common.proxy.process import Proxy, ProxyError
from broker.common.proxy.site_records import SiteRecord, Trial
from broker.common.proxy.templates import HTTP_PORT, HTTPS_PORT, Site
from broker.common.runtime import memo
from broker.common.runtime.unsafe_dirs import read_file_in_untrusted_directory
from broker.common.sentences import Command, with_sudo
from broker.common.settings.validation import is_loopback
from broker.wire.hostname import is_ip_address
from broker.wire.hosts.replacement import EVERYONE

FORMER_NAMES_MAX = 64
_PLAIN_PATH = re.compile(r"/[A-Za-z0-9/._@+-]+")


class Plan(NamedTuple):
    """`old` has no text if there is no site yet. With `is_adopted`, it is not yet on record."""

    current: Configuration
    old: SiteRecord
    new: SiteRecord
    trial: Trial
    is_adopted: bool = False

    @property
    def is_needed(self) -> bool:
        is_missing = self.old.read_file() is None or bool(self.trial.caddyfile)
        return is_missing or self.trial.text != self.old.text

    @property
    def change(self) -> transaction.Change:
        return transaction.Change(self.old, self.new, self.trial)

    @property
    def starts_list(self) -> bool:
        """Whether this change makes the site ask for a list. No other may send names."""
        return bool(self.new.check) and (self.is_adopted or not (self.old.text and self.old.check))


def inspect(config: ServiceDescription) -> Configuration:
    """Return the configuration of the proxy that a service reloads."""
    if not config.container and (config.server not in process.KINDS or "@" in config.unit):
        audience = NOBODY if config.has_list else EVERYONE
        add = Command(
            f"certmesh cert add {config.label} --backend {config.backend} --allow {audience}"
        )
        raise UsageError(
            t"a site needs {config.label} to reload nginx or Caddy; to set that up, use {add}"
        )
    if (proxy := process.find(config.server, config.container, config.engine)) is None:
        raise process.build_stopped_error(config.server, config.container)
    return load_configuration(proxy)


def load_configuration(proxy: Proxy) -> Configuration:
    try:
        return memo.recall((load_configuration, proxy.title), lambda: kinds.load(proxy))
    except ProxyError as error:
        raise ConflictError(
            f"the configuration of {proxy.title} does not load, so nothing was changed: "
            f"{error.detail}",
            hint="correct that, and repeat this command",
        ) from None


@memo.remembered
def require_safe_reload(current: Configuration) -> None:
    """The files of a killed command differ from what the proxy runs, until they are undone."""
    kind = current.proxy.kind
    if not any(one.trial and one.proxy == kind for one in site_records.list_all()):
        current.require_safe_reload()


class Admission(NamedTuple):
    """Whom a site is to admit. `networks` and `check` are as in `Site`.

    With `is_ca_given`, the file in `--backend-ca` replaces root's copy of it.
    """

    networks: tuple[str, ...]
    check: str = ""
    ends_list: bool = False
    is_ca_given: bool = False


def build(
    ctx: CLIContext,
    current: Configuration,
    config: ServiceDescription,
    names: tuple[str, ...],
    admission: Admission,
) -> Plan:
    proxy = current.proxy
    old = site_records.read(config.label)
    if old and old.is_kept:
        raise build_kept_error(ctx, old.label, old.names[0])
    if old and old.check and not (admission.check or admission.ends_list):
        raise ConflictError(
            f"another command has given {old.label} a list meanwhile", hint="repeat this command"
        )
    port = proxy.find_public_port()
    file = current.choose_file(config.label)
    if old and old.is_written:
        require_same_site(ctx, old, proxy, file)
        file = Path(old.file)
    inherited = old.predecessor_names if old else ()
    if admission.check:
        inherited = predecessors.read_names(old, config.backend)
    new = SiteRecord(
        label=config.label,
        home=str(ctx.home),
        command=shlex.join(add_command.list_words(config.entered, names)),
        proxy=proxy.kind,
        file=str(file),
        place=config.place,
        names=names,
        backend=config.backend,
        container=config.container,
        engine=config.engine,
        check=admission.check,
        tested=tuple(f"tcp://{name}:{port}" for name in names if admission.check),
        predecessor_names=inherited,
        **config.site_options,
    )
    _require_no_loop(proxy, config.backend)
    if config.verifies_backend:
        choice = choose_trust(ctx, proxy, config, names, is_ca_given=admission.is_ca_given)
        new = replace(new, backend_trust=choice.trust)
    site = describe_site(proxy, new, admission.networks)
    is_adopted = False
    if old is None or not old.is_written:
        old = _adopt(new, site.place)
        is_adopted = bool(old.text)
    own_names = old.names if path_checks.exists(file) else ()
    if old.trial:  # a plan that changes nothing still sees what a killed command has written
        own_names += templates.read_names(old.trial.text)
    plan = Plan(current, old, new, current.plan(site, file, own_names), is_adopted)
    if plan.is_needed:
        require_unedited(ctx, old)
    require_safe_reload(current)
    had = dict.fromkeys((*old.former_names, *old.names))
    former = tuple(name for name in had if name not in names)[-FORMER_NAMES_MAX:]
    return plan._replace(new=replace(new, text=old.text, former_names=former))


def build_kept_error(ctx: CLIContext, label: str, name: str) -> ConflictError:
    """Only `cert guard` may touch a kept site, which would otherwise become a written one."""
    show = ctx.format_command(f"cert show {label}")
    return ConflictError(
        f"{label} is the guard of your own site {name}; nothing was changed",
        hint=t"choose another name for this service, or use the cert guard line from {show}",
    )


def choose_trust(
    ctx: CLIContext,
    proxy: Proxy,
    config: ServiceDescription,
    names: tuple[str, ...],
    *,
    is_ca_given: bool,
) -> backend_trust.Choice:
    old = site_records.read_own(ctx.home, config.label)
    mesh = read_file_in_untrusted_directory(ctx.paths.trust.resolve(), "ca.pem")
    return backend_trust.Chooser(proxy, config, old, mesh, is_ca_given=is_ca_given).choose(names)


def describe_site(proxy: Proxy, record: SiteRecord, networks: tuple[str, ...]) -> Site:
    """Return what a template needs to write a recorded site that admits these networks."""
    return Site(
        label=record.label,
        names=record.names or (f"{record.label}.invalid",),  # until the certificate has told them
        backend=record.backend,
        place=_translate_place(proxy, record.place),
        networks=networks,
        options=record,
        backend_roots=_translate_roots(proxy, record),
        backend_name=_choose_backend_name(record),
        check=record.check,
        public_port=proxy.find_public_port(),
    )


def _translate_roots(proxy: Proxy, record: SiteRecord) -> str:
    if (file := record.roots_file) is None:
        return ""
    seen = proxy.translate(file.parent)
    if not _PLAIN_PATH.fullmatch(seen):
        raise ConflictError(
            f"{proxy.title} cannot read the backend's roots from {file.parent}",
            hint="let it see that directory, at a path of letters, digits and . _ @ + -",
        )
    return f"{seen}/{file.name}"


def _choose_backend_name(record: SiteRecord) -> str:
    """A backend that is not verified may still have to be asked for its name."""
    if record.backend_trust:
        return record.backend_trust.name
    backend = backends.parse(record.backend)
    return backend.host if backend.is_tls and not is_ip_address(backend.host) else ""


def has_unrecorded_guard(current: Configuration, label: str) -> bool:
    """Return whether a file that root has no record of, as after a restore, asks for a list."""
    record = site_records.read(label)
    if record and record.is_written:
        return False
    file = current.choose_file(label)
    return path_checks.is_file(file) and templates.asks_for_list(file.read_text("utf-8", "replace"))


def _adopt(new: SiteRecord, place: str) -> SiteRecord:
    """Return the record for what is at a new site's path. `place` is as the proxy sees it."""
    if (text := new.read_file()) is None:
        return new
    is_guarded = templates.asks_for_list(text)
    if not templates.is_unedited(text, new.label) or (is_guarded and not new.check):
        then = " and use --allow none, which keeps the site closed" if is_guarded else ""
        raise ConflictError(
            f"{new.file} exists, but is not a recorded or unedited site; nothing was changed",
            hint=f"move it away, reload the proxy{then}; or choose another name for the service",
        )
    old = replace(new, text=text, names=templates.read_names(text), tested=())
    old = replace(old, place=new.place if f" {place}/key.pem" in text else "")
    return old if is_guarded else replace(old, check="")


def require_same_site(ctx: CLIContext, old: SiteRecord, proxy: Proxy, file: Path) -> None:
    if old.home != str(ctx.home) and os.path.lexists(Path(old.home, SETTINGS_FILE)):
        raise ConflictError(
            f"the site {old.file} belongs to the node in {old.home}",
            hint="choose another name for the service",
        )
    is_in_other_container = bool(old.container or proxy.container) and old.file != str(file)
    is_moved = old.proxy != proxy.kind or is_in_other_container
    if is_moved and old.is_kept:
        raise ConflictError(
            f"{old.label} has the guard {old.file} in another proxy; nothing was changed",
            hint=t"first run: {with_sudo(ctx.format_command(f'cert remove {old.label}'))}",
        )
    if is_moved:
        unset = ctx.format_command(f"cert edit {old.label} --unset backend")
        then = "; then use --allow none in this command, which keeps the list" if old.check else ""
        raise ConflictError(
            f"{old.label} has the site {old.file} in another proxy; nothing was changed",
            hint=t"first run: {with_sudo(unset)}{then}",
        )


def _require_no_loop(proxy: Proxy, backend: str) -> None:
    host, port, *_ = backends.parse(backend)
    is_own_port = port in {HTTP_PORT, HTTPS_PORT} and not proxy.is_port_taken(port)
    if is_own_port and is_loopback(host):
        raise click.UsageError(f"{backend} is {proxy.title} itself; give the application's port")


def _translate_place(proxy: Proxy, place: str) -> str:
    seen = proxy.translate(place) if place else ""
    if not _PLAIN_PATH.fullmatch(seen):
        raise click.UsageError(
            f"a site cannot read its certificate from {place!r}; --to needs a directory that "
            f"{proxy.title} sees, with only letters, digits and . _ @ + - in its path"
        )
    return seen


def require_unedited(ctx: CLIContext, old: SiteRecord) -> None:
    if not old.is_edited():
        return
    for line in list_edits(old):
        ctx.screen.print_note(line)
    raise ConflictError(
        f"{old.file} has been edited, and this would overwrite it; nothing was changed",
        hint=advise_on_edits(old),
    )


def list_edits(old: SiteRecord) -> list[str]:
    written, edited = (text.splitlines() for text in (old.text, old.read_file() or ""))
    lines = difflib.unified_diff(written, edited, "as written", old.file, n=1, lineterm="")
    return [line.expandtabs(4) for line in lines]


def advise_on_edits(old: SiteRecord) -> str:
    steps = "the place that its second line names, delete the file, reload the proxy"
    if old.is_kept:
        steps = "your own site, delete the file"
    return f"move any lines that you need to {steps}, and repeat this command"
