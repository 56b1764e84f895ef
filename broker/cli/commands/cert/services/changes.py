"""What a repeated `cert add` changes. An option that is left out usually changes too."""

from collections.abc import Sequence
from typing import NamedTuple

import click
from click.core import ParameterSource
from msgspec.structs import replace

from broker.cli.commands.cert.services.container import RESTART_WAIT
from broker.cli.context import CLIContext
from broker.cli.node.certificates import LeafSummary
from broker.cli.terminal.usage_error import UsageError
from broker.common.deploy.containers import Container
from broker.common.deploy.options import OPTIONS, PROBE
from broker.common.deploy.service import ServiceDescription
from broker.common.deploy.sites import Site
from broker.common.proxy.usability.verdicts import Verdict
from broker.common.sentences import Command, Wording
from broker.common.settings.probe_target import list_client_paths, parse_tls_probe_target
from broker.wire.hosts.replacement import REQUIRED_SITES_MAX
from broker.wire.monitoring.problems import ProblemCode
from broker.wire.people.sites import Visitor


class SiteResult(NamedTuple):
    """A site that has just been checked.

    Attributes:
        remarks: Warnings about its list.
        verdict: Whether a visitor gets its application.
        is_first: The service had no site before this command.
        refuses_all: Its networks admit no client.
        has_list: It was seen to refuse a client without a certificate.
        visitors: Who is on its list, or None if that is not known.
        advice: What to do for those whom it does not admit.
        surplus: Those on its list whom `--allow` does not name.
        missing: The names in `--allow` that its list lacks.
        is_avoidable: The command has guarded it, but the proxy has a way around its list.
    """

    urls: tuple[str, ...]
    proxy: str
    backend: str
    file: str
    is_changed: bool
    remarks: tuple[Wording, ...] = ()
    verdict: Verdict = Verdict()
    is_backend_unverified: bool = False
    is_first: bool = False
    refuses_all: bool = False
    has_list: bool = False
    visitors: tuple[Visitor, ...] | None = None
    advice: tuple[Wording, ...] = ()
    surplus: tuple[str, ...] = ()
    missing: tuple[str, ...] = ()
    is_avoidable: bool = False

    @property
    def has_other_list(self) -> bool:
        return bool(self.surplus or self.missing)


class ServiceChange(NamedTuple):
    """What `cert add` or `cert edit` asks for, besides the description.

    Attributes:
        keeps_setup: The directory and the root helper stay as they are.
        keeps_command: COMMAND was read from the node's file, so root must not grant it anything.
        takes_source: See `CommandRequest`.
        owns_place: Root's record of a site says that the files in the directory are this service's.
        is_interim: This only obtains the certificate that a site needs, and prints no result.
        allowed: The names in `--allow`, or `none`.
        is_for_everyone: The operator has given `--allow everyone`.
        ends_list: The operator has given `--unset allow`.
        repeat: The arguments of `certmesh` that finish this change, if not those of `cert add`.
    """

    names: tuple[str, ...] = ()
    removed: tuple[str, ...] = ()
    reset_crl_test: tuple[str, ...] = ()
    share: bool = False
    preset: str | None = None
    container: Container | None = None
    is_edit: bool = False
    keeps_setup: bool = False
    keeps_command: bool = False
    takes_source: bool = False
    owns_place: bool = False
    is_interim: bool = False
    site: SiteResult | None = None
    allowed: tuple[str, ...] = ()
    is_for_everyone: bool = False
    ends_list: bool = False
    repeat: str = ""


def require_still_deployed(
    config: ServiceDescription,
    previous: ServiceDescription | None,
    leaf: LeafSummary | None,
    change: ServiceChange,
) -> None:
    """Raise a usage error if a certificate with other names would not reach the service.

    The options cannot be taken from `previous`, because the node can write that file.
    """
    if previous is None or leaf is None or not (previous.place or previous.has_reload):
        return
    is_ended = not (config.place or config.has_reload)
    is_reduced = previous.place not in {"", config.place} or (
        previous.has_reload and not config.has_reload
    )
    if (change.removed and is_reduced) or (is_ended and not set(change.names) <= set(leaf.names)):
        raise UsageError(
            t"with these options, the new certificate would not reach {config.label}; to change "
            t"its names, use {Command(f'certmesh cert edit {config.label}')} with --add-name or "
            t"--remove-name"
        )


def require_known_sites(
    config: ServiceDescription,
    previous: ServiceDescription | None,
    leaf: LeafSummary | None,
    change: ServiceChange,
    recorded: Sequence[Site] = (),
) -> None:
    """Raise a usage error if an option of the CRL test names a site that it cannot apply to."""
    names = (*change.names, *(leaf.names if leaf else ()))
    names += config.source.names if config.source else ()
    if len(config.require_crl_test) > REQUIRED_SITES_MAX:
        raise click.UsageError(
            f"--require-crl-test takes at most {REQUIRED_SITES_MAX} sites; name a whole port"
        )
    kept = _list_sites(config.probes, [name for name in names if name not in change.removed])
    _require_effective_resets(config, change.reset_crl_test, kept, recorded)
    current = _list_choices(_list_sites(config.probes, names))
    former = _list_choices([*_list_sites(previous.probes if previous else (), names), *recorded])
    for option, given, sites in (
        ("--require-crl-test", config.require_crl_test, current),
        ("--reset-crl-test", change.reset_crl_test, current | former),
    ):
        if unknown := set(given) - sites:
            advice = f"choose from {', '.join(sorted(sites))}" if sites else "it has no --probe"
            raise click.UsageError(
                f"{option}: {config.label} has no site {min(unknown)!r}; {advice}"
            )


def _require_effective_resets(
    config: ServiceDescription,
    resets: Sequence[str],
    kept: Sequence[Site],
    recorded: Sequence[Site],
) -> None:
    """The worker resets first, so a requirement wins where both options mean a site."""
    required = {site.label for site in kept if site.is_among(config.require_crl_test)}
    for reset in resets:
        meant = {site.label for site in (*kept, *recorded) if site.is_among([reset])}
        if meant and meant <= required:
            raise click.UsageError(
                f"--require-crl-test undoes --reset-crl-test {reset}; omit one, or require the "
                "other sites as NAME:PORT"
            )


def _list_sites(targets: Sequence[str], names: Sequence[str]) -> list[Site]:
    return [
        Site(path.name, parse_tls_probe_target(target).port)
        for target in targets
        for path in list_client_paths(target, names)
    ]


def _list_choices(sites: Sequence[Site]) -> set[str]:
    return {choice for site in sites for choice in (site.label, str(site.port))}


def confirm_omissions(
    ctx: CLIContext, config: ServiceDescription, previous: ServiceDescription
) -> None:
    """Ask before dropping an option that may just be forgotten. A script only gets the warning."""
    defaults = ServiceDescription(config.label)
    if previous.container and previous.restart:
        defaults = replace(defaults, hook_timeout_ms=RESTART_WAIT.ms)
        if previous.probes:
            defaults = replace(defaults, probe_wait_ms=RESTART_WAIT.ms)
    old, new, default = (format_options(each, ()) for each in (previous, config, defaults))
    given = list_given_options() | {"--name", "--require-crl-test"}  # these two persist
    if given & {"--reload", "--restart"}:  # each replaces the other, and a container
        given |= {"--reload", "--restart", "--container"}
    if "--from" in given:
        given.add("--from-key")
    if "--probe" in given and not config.probes:
        given |= {option.flag for option in OPTIONS if option.needs is PROBE}
    lost = [
        f"{key} {old[key]}"
        for key in old
        if key not in given and old[key] not in {new[key], default[key]}
    ]
    if lost:
        text = f"{config.label} may stop working or go unchecked without: {'; '.join(lost)}"
        ctx.screen.warn(ProblemCode.SERVICE_PROBLEM, text, config.label)
        if ctx.is_interactive and not ctx.json:
            ctx.confirm("Drop these options?")


def list_given_options() -> set[str]:
    context = click.get_current_context()
    return {
        parameter.opts[0] if isinstance(parameter, click.Option) else parameter.opts[0].upper()
        for parameter in context.command.params
        if context.get_parameter_source(name := parameter.name or "") is ParameterSource.COMMANDLINE
        and context.params.get(name) != ()
    }


def keep_probes(
    config: ServiceDescription, previous: ServiceDescription | None
) -> ServiceDescription:
    """Go on probing a service whose deployment ends, so that its stale certificate is noticed."""
    if previous is None or config.probes or config.place or config.has_reload or not previous.place:
        return config
    if "--probe" in list_given_options():  # as `none`
        return config
    return replace(config, probes=previous.probes, probe_interval_ms=previous.probe_interval_ms)


def list_changes(
    before: ServiceDescription,
    after: ServiceDescription,
    names_before: Sequence[str],
    names_after: Sequence[str],
    change: ServiceChange,
) -> list[str]:
    """Return one line for each option whose value differs."""
    if not change.reset_crl_test:  # an omitted requirement persists
        after = replace(after, require_crl_test=after.require_crl_test or before.require_crl_test)
    old = format_options(before, names_before)
    new = format_options(after, names_after)
    return [
        f"{key}: {old[key] or 'none'} -> {new[key] or 'none'}"
        for key in old
        if old[key] != new[key]
    ]


def format_options(config: ServiceDescription, names: Sequence[str]) -> dict[str, str]:
    """Return each option's value as text, by its flag."""
    # Compare the waits that apply, because their defaults depend on other options.
    waits = {"probe_wait_ms": config.probe_wait_ms, "hook_timeout_ms": config.hook_timeout_ms}
    entered = replace(config.entered, **waits)
    texts = {option.flag: option.describe(entered) for option in OPTIONS if option.is_listed}
    return {"--name": ", ".join(names)} | texts
