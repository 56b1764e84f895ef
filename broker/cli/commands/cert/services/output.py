"""What `certmesh cert add` prints once the node has deployed the certificate."""

import shlex
import sys
from collections.abc import Iterable
from urllib.parse import urlsplit

from broker.cli.api import site_list
from broker.cli.commands.cert.services import certs, changes, destination, presets
from broker.cli.context import CLIContext
from broker.cli.node.certificates import LeafSummary, read_last_deployment_result
from broker.cli.node.privileges import run_as_root_if_started_as_root
from broker.cli.service import unit_warnings
from broker.cli.service.polkit import get_hook_user_name
from broker.common.deploy.files import KEYSTORE, KEYSTORE_PASSWORD, TRUSTSTORE
from broker.common.deploy.service import ServiceDescription, ServiceStatus
from broker.common.display.name_resolution import NameResolution
from broker.common.runtime.exit_codes import Exit
from broker.common.sentences import Sentence, Wording
from broker.common.settings.probe_target import choose_server_name, parse_tls_probe_target
from broker.common.text import abbreviate_list
from broker.wire.certificates.deployments import DeploymentReport
from broker.wire.hostname import is_dns_name
from broker.wire.monitoring.problems import ProblemCode
from broker.wire.stored_wording import read_commands


def format_repeated_option(option: str, values: Iterable[str]) -> str:
    return " ".join(f"{option} {shlex.quote(value)}" for value in values)


def _format_edit(ctx: CLIContext, label: str, options: str) -> Wording:
    return ctx.format_command(f"cert edit {label} {options}")


def print_result(
    ctx: CLIContext,
    service: certs.ServiceFiles,
    config: ServiceDescription,
    status: ServiceStatus,
    leaf: LeafSummary,
    change: changes.ServiceChange,
    *,
    is_new: bool,
    local_names: Iterable[NameResolution],
) -> None:
    if change.site:
        print_site(ctx, change.site, local_names)
        return
    label = config.label
    names = ", ".join(leaf.names)
    report = status.report
    news = f"issued a certificate for {label}"
    upkeep = "renews them automatically"
    if source := report.source:
        news = f"{label} has a certificate from {source.issuer}"
        upkeep = f"replaces them when {source.certificate} is renewed"
    ctx.screen.line(f"{news}: {names}" if is_new else f"{label} keeps its certificate: {names}")
    ctx.screen.line(f"the files are in {report.place}; this host {upkeep}")
    if config.pkcs12:
        ctx.screen.line(f"{KEYSTORE} has the alias {label}; its password is in {KEYSTORE_PASSWORD}")
    if config.truststore:
        ctx.screen.line(f"{TRUSTSTORE} has the mesh's root, and the same password")
    elif config.pkcs12:
        ctx.screen.print_note(
            t"the existing {TRUSTSTORE} is not managed; to change that, delete it and run: "
            t"{_format_edit(ctx, label, '--pkcs12')}"
        )
    for site in change.reset_crl_test:
        what = site if ":" in site else f"every name on port {site}"
        ctx.screen.print_note(
            f"{what} may admit revoked clients without a warning, if its check is already off"
        )
    if config.restart and config.crl_reload is None:
        ctx.screen.print_note(
            t"a revocation does not restart it; if it checks client certificates, run: "
            t"{_format_edit(ctx, label, '--crl-reload')}"
        )
    if report.state == "served" and not report.fails_crl_test:
        ctx.screen.line(f"verified at {', '.join(config.probes)}")
        if remark := read_last_deployment_result(service.path).detail:
            ctx.screen.print_note(remark)
    elif config.destination.has_reload and not (config.probes or _has_declined_probe(change)):
        command = _format_edit(ctx, label, "--probe PORT")
        ctx.screen.print_note(t"to check that the service really serves it: {command}")


def print_site(
    ctx: CLIContext, site: changes.SiteResult, local_names: Iterable[NameResolution]
) -> None:
    """Call a URL served only if nothing is known to keep every client from it."""
    written = f"the site is written for {site.proxy}, but"
    if site.refuses_all:
        ctx.screen.line(f"{written} it refuses every client")
        return
    astray = {one.name: one for one in local_names if one.state in {"elsewhere", "unresolved"}}
    if urls := [url for url in site.urls if urlsplit(url).hostname not in astray]:
        verb = "is" if len(urls) == 1 else "are"
        _print_verdict(ctx, site, f"{', '.join(urls)} {verb}")
    elif site.verdict.problem:
        _print_verdict(ctx, site, "the site is")
    for url in site.urls:
        if result := astray.get(urlsplit(url).hostname or ""):
            ctx.screen.line(f"{written} {result.name} {result.label[0]}")
    if site.has_list:
        ctx.screen.line(f"it admits {site_list.describe(site.visitors)}")
        ctx.screen.line("a client without a certificate is refused")


def _print_verdict(ctx: CLIContext, site: changes.SiteResult, subject: str) -> None:
    verdict = site.verdict
    if verdict.problem:
        ctx.screen.line(f"{subject} not usable yet: {verdict.problem}")
        ctx.screen.line(t"  do: {read_commands(verdict.step)}")
        return
    state = "set up in" if verdict.untested else "served by"
    unverified = ", whose certificate is not verified" if site.is_backend_unverified else ""
    ctx.screen.line(f"{subject} {state} {site.proxy}, from {site.backend}{unverified}")
    if verdict.untested:
        ctx.screen.line(f"the site was not tested, because {verdict.untested}")


def describe_site(site: changes.SiteResult) -> dict[str, object]:
    fields = {"urls": site.urls, "proxy": site.proxy, "backend": site.backend, "file": site.file}
    is_unknown = site.has_list and site.visitors is None
    return {
        **fields,
        "is_backend_unverified": site.is_backend_unverified,
        "is_usable": None if site.verdict.untested else not site.verdict.problem,
        "problem": site.verdict.problem,
        "step": site.verdict.step,
        "note": site.verdict.note,
        "has_list": site.has_list,
        "admitted": site_list.list_names(site.visitors),
        "surplus": None if is_unknown else site.surplus,
        "missing": None if is_unknown else site.missing,
    }


def _describe_difference(site: changes.SiteResult) -> str:
    parts = [f"also has {abbreviate_list(site.surplus)}"] if site.surplus else []
    if site.missing:
        parts.append(f"lacks {abbreviate_list(site.missing)}")
    return f"the list differs from --allow: it {' and '.join(parts)}"


def print_site_problems(
    ctx: CLIContext, service: certs.ServiceFiles, report: DeploymentReport, site: changes.SiteResult
) -> int:
    """Say what may keep visitors from a site, and return the exit status."""
    sys.stdout.flush()
    if site.has_other_list:
        ctx.screen.warn(ProblemCode.SERVICE_PROBLEM, _describe_difference(site), service.label)
    for advice in site.advice:
        ctx.screen.print_note(advice)
    problem = "" if report.is_backend_down else read_commands(report.detail)
    for warning in filter(None, (*site.remarks, problem)):
        ctx.screen.warn(ProblemCode.SERVICE_PROBLEM, warning, service.label)
    verdict = site.verdict
    if verdict.problem and (ctx.json or site.refuses_all):  # otherwise the result has said so
        text = read_commands(f"{verdict.problem}; {verdict.step}")
        ctx.screen.warn(ProblemCode.SERVICE_PROBLEM, text, service.label)
    if verdict.note:
        ctx.screen.print_note(t"note: {read_commands(verdict.note)}")
    if not problem and (remark := read_last_deployment_result(service.path).detail):
        ctx.screen.print_note(remark)
    admits_others = site.has_other_list or site.is_avoidable
    is_unusable = verdict.problem or site.refuses_all
    return Exit.ATTENTION if problem or is_unusable or admits_others else Exit.OK


def print_names_without_site(
    ctx: CLIContext,
    preset: str | None,
    report: DeploymentReport,
    before: LeafSummary | None,
    leaf: LeafSummary,
) -> None:
    """A server may present the certificate for a new name, and answer with an empty page."""
    if preset is None or before is None or report.state != "served":
        return
    added = [name for name in leaf.names if name not in before.names]
    with run_as_root_if_started_as_root():
        names = presets.load()[preset].list_names_without_site(added)
    if names:
        ctx.screen.print_note(
            f"no site of {preset} lists {', '.join(names)}; add that to the site's names, "
            f"and reload {preset}"
        )


def _has_declined_probe(change: changes.ServiceChange) -> bool:
    return change.is_edit or "--probe" in changes.list_given_options()  # also as `none`


def warn_about_ineffective_options(
    ctx: CLIContext,
    service: certs.ServiceFiles,
    config: ServiceDescription,
    names: tuple[str, ...],
    leaf: LeafSummary,
) -> None:
    label = config.label
    warnings: list[Wording] = []
    # The CA adds a DNS name to a certificate that would have only addresses.
    has_dns_name = any(is_dns_name(name.removeprefix("*.")) for name in names)
    kept = [n for n in leaf.names if n not in names and (has_dns_name or not is_dns_name(n))]
    if names and kept:
        command = _format_edit(ctx, label, format_repeated_option("--remove-name", kept))
        warnings.append(
            Sentence(
                t"{label} keeps {', '.join(kept)}, because removing a name revokes the "
                t"certificate in use; to do so, run: {command}"
            )
        )
    if config.use and (use := service.read_use()) not in {"", config.use}:
        warnings.append(
            f"--use {config.use} has no effect, because {label} was granted as a {use}; add "
            "another service for that use"
        )
    if config.run_as and not config.command:
        warnings.append("--run-as has no effect without a COMMAND; --user sets the files' owner")
    for warning in warnings:
        ctx.screen.warn(ProblemCode.SERVICE_PROBLEM, warning, label)


def warn_about_copies(
    ctx: CLIContext, config: ServiceDescription, previous: ServiceDescription | None
) -> None:
    if previous is not None and previous.place not in {"", config.place}:
        ctx.screen.warn(
            ProblemCode.SERVICE_FILES_ABANDONED,
            f"the copies in {previous.place}, including the key, are no longer renewed",
            config.label,
        )
    elif previous is not None and previous.pkcs12 and not config.pkcs12:
        ctx.screen.warn(
            ProblemCode.SERVICE_FILES_ABANDONED,
            t"{config.place}/{KEYSTORE} is no longer renewed; if the service reads it, run: "
            t"{_format_edit(ctx, config.label, '--pkcs12')}",
            config.label,
        )
    if previous and previous.has_reload and not config.has_reload:
        ctx.screen.print_note(f"nothing reloads {config.label} after a renewal any more")
    if config.source and destination.can_node_read_key(config, get_hook_user_name(ctx.settings)):
        ctx.screen.warn(
            ProblemCode.SERVICE_KEY_SHARED,
            t"the node can read this key, because its user or group is also {config.user}; run "
            t"the service as another user, and then: "
            t"{_format_edit(ctx, config.label, '--user USER')}",
            config.label,
        )
    if config.helper and config.group_readable and not config.user:
        ctx.screen.warn(
            ProblemCode.SERVICE_KEY_SHARED,
            t"the key is readable by the node's own group, which other services may share; to "
            t"give it to this service alone, run: {_format_edit(ctx, config.label, '--user USER')}",
            config.label,
        )


def _warn_about_rsa_only_ciphers(
    ctx: CLIContext, service: certs.ServiceFiles, config: ServiceDescription
) -> None:
    from broker.common.host.tls_probe import lacks_ecdsa_ciphers  # noqa: PLC0415 (`cert list` needs no TLS)

    if config.key.startswith("rsa") or config.source:  # --key would not help
        return
    leaf = service.read_leaf()
    for url in config.probes:
        name = choose_server_name(url, leaf.names if leaf else ())
        if lacks_ecdsa_ciphers(parse_tls_probe_target(url), name):
            ctx.screen.warn(
                ProblemCode.SERVICE_PROBLEM,
                t"{url} serves this certificate only with TLS 1.3, because it allows no ECDSA "
                t"cipher suite; for older clients, run: "
                t"{_format_edit(ctx, config.label, '--key rsa2048')}",
                config.label,
            )


def print_next_steps(
    ctx: CLIContext,
    service: certs.ServiceFiles,
    config: ServiceDescription,
    report: DeploymentReport,
    preset: str | None,
    instructions: presets.Instructions,
) -> int:
    """Say what keeps the service from using its certificate, and return the exit status."""
    sys.stdout.flush()  # in a pipe, the result would come between the advice and its lines
    for code, detail, hint in unit_warnings.find(config):
        ctx.screen.warn(code, t"{detail}; {hint}", config.label)
    if access_problem := destination.find_access_problem(config):
        ctx.screen.warn(ProblemCode.SERVICE_FILES_UNREADABLE, access_problem, config.label)
    if (result := read_last_deployment_result(service.path)).is_unverified:
        ctx.screen.warn(ProblemCode.SERVICE_PROBLEM, read_commands(result.detail), config.label)
    if report.state == "served":
        _warn_about_rsa_only_ciphers(ctx, service, config)
    if preset and not presets.load()[preset].verified:
        ctx.screen.print_note(f"the {preset} preset is untested; it follows that program's manual")
    if config.container and instructions.settings:
        ctx.screen.warn(ProblemCode.SERVICE_FILES_UNREADABLE, instructions.advice, config.label)
        if not ctx.json:
            ctx.screen.print_multiline(instructions.settings)
            _print_reload_test(ctx, config)
        return Exit.ATTENTION
    is_served = report.fails_crl_test or report.has_source_fault or not report.detail
    needs_settings = not is_served or result.is_unverified
    if preset and needs_settings and not ctx.json:
        _print_instructions(ctx, config, preset, read_commands(report.detail), instructions)
    elif report.detail:
        ctx.screen.warn(ProblemCode.SERVICE_PROBLEM, read_commands(report.detail), config.label)
        _print_unit_steps(ctx, config, report)
    return Exit.ATTENTION if report.detail or access_problem else Exit.OK


def _print_unit_steps(
    ctx: CLIContext, config: ServiceDescription, report: DeploymentReport
) -> None:
    """Say what a program without a preset needs, as far as that is the same for all."""
    if ctx.json or not config.server or report.state == "served" or report.fails_crl_test:
        return
    files = KEYSTORE if config.pkcs12 else "fullchain.pem and key.pem"
    ctx.screen.print_note(
        f"If {config.unit} does not read {files} from {report.place} yet, set that in its "
        "configuration, and restart it."
    )
    _print_reload_test(ctx, config)


def _print_instructions(
    ctx: CLIContext,
    config: ServiceDescription,
    preset: str,
    problem: Wording,
    instructions: presets.Instructions,
) -> None:
    lines = instructions.setup or instructions.site_lines + instructions.settings
    if not problem:
        ctx.screen.print_note(f"skip the following if {preset} already uses these files")
    elif ctx.verbose or not instructions.setup:  # the cause may be a mistake in an earlier edit
        ctx.screen.print_note(t"{preset} does not serve it yet: {problem}")
    if ctx.verbose and instructions.reason:
        ctx.screen.print_note(f"{instructions.reason}.")
    ctx.screen.print_note(instructions.advice)
    if lines:
        ctx.screen.print_multiline(lines)
        _print_reload_test(ctx, config)


def _print_reload_test(ctx: CLIContext, config: ServiceDescription) -> None:
    """The user's own reload leads to `served`, but says nothing about the one at a renewal."""
    sys.stdout.flush()
    if config.source:  # only its own program can renew it
        ctx.screen.print_note(t"Finally, check the result: {ctx.format_command('cert list')}")
        return
    command = ctx.format_command(f"cert renew {config.label}")
    ctx.screen.print_note(t"Finally, test that a renewal reaches the service: {command}")
