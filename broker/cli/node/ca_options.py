"""The options that decide what a CA may sign, shared by `init` and `ca reissue`."""

import shlex
from collections.abc import Mapping
from pathlib import Path

import click
import msgspec

from broker.cli.context import CLIContext
from broker.cli.terminal.prompt import ask_text
from broker.common.errors import MeshExistsError, PolicyRefusedError
from broker.common.sentences import Command
from broker.wire.authority.root_kind import RootKind
from broker.wire.hostname import is_dns_name, normalize_dns_name

NO_DOMAIN = "none"
ROOT_KIND_FLAGS: dict[RootKind, str] = {
    "private": "--limit-root",
    "policy": "--constrain-root",
    "unlimited": "--unlimited-root",
}

domain_option = click.option(
    "--domain",
    "domains",
    multiple=True,
    metavar="DOMAIN",
    help="Also permit this domain and all names under it, such as lan. Repeatable.",
)
network_option = click.option(
    "--network",
    "networks",
    multiple=True,
    metavar="CIDR",
    help="Also permit this IP network, such as 100.64.0.0/10. Repeatable.",
)


class CAOptions(msgspec.Struct, frozen=True):
    """The options of `init` that decide what the CA signs."""

    domains: tuple[str, ...]
    networks: tuple[str, ...]
    crl_url: str
    critical_constraints: bool
    root_kind: RootKind | None
    host_domain: str = ""


def choose_root_kind(options: Mapping[str, object]) -> RootKind | None:
    """Return the kind whose flag is among a command's options, if any."""
    kinds = [
        kind
        for kind, flag in ROOT_KIND_FLAGS.items()
        if options.get(flag.removeprefix("--").replace("-", "_"))
    ]
    if len(kinds) > 1:
        flags = " and ".join(ROOT_KIND_FLAGS[kind] for kind in kinds)
        raise click.UsageError(f"{flags} cannot be used together")
    return kinds[0] if kinds else None


def prompt_for_domains(
    ctx: CLIContext, defaults: tuple[str, ...], options: CAOptions
) -> tuple[str, ...]:
    """Ask which domains to permit besides `defaults` and those in `options`.

    After some were given, it asks only if the user's own domain may be missing from a limited
    root. Return () if there is no terminal.
    """
    from broker.common.certfiles import root_limits  # noqa: PLC0415 (loads cryptography)

    if not ctx.is_interactive or ctx.yes:
        return ()
    values = filter(None, (*options.domains, options.host_domain))
    given = [normalize_dns_name(domain).lstrip("*.") for domain in values]
    is_limited = options.root_kind != "unlimited"
    if given and (ctx.json or not is_limited or root_limits.list_public(given)):
        return ()
    names = dict.fromkeys((*defaults, *(f"*.{domain}" for domain in given)))
    ctx.screen.print_note(f"The CA may sign names under {', '.join(names)}.")
    if is_limited:
        ctx.screen.print_note("If you own a domain, add it now: later, that takes a new root.")
    examples = "home.example.com" if given else "lan or home.example.com"
    return _ask_for_domains(ctx, f"Other domains, such as {examples}", NO_DOMAIN)


def prompt_for_own_domains(ctx: CLIContext) -> tuple[str, ...]:
    """Ask before a rollover limits the root. Return () if there is no terminal."""
    if not ctx.is_interactive or ctx.yes:
        return ()
    ctx.screen.print_note(
        "If you own a domain that the policy lacks, add it now: later, that takes a second "
        "rollover, and a new root on every device."
    )
    return _ask_for_domains(ctx, "Other domains, such as home.example.com", NO_DOMAIN)


def prompt_for_host_domain(ctx: CLIContext, domains: tuple[str, ...]) -> str:
    """Ask for the domain under which every host gets a name, if the user has named any domain."""
    if not domains or not ctx.is_interactive or ctx.yes:
        return ""
    question = f"Domain that your network gives to hosts, as in nas.lan, or {NO_DOMAIN}"
    while len(answer := _ask_for_domains(ctx, question, domains[0])) > 1:
        ctx.screen.print_note("Enter only one domain.")
    return answer[0] if answer else ""


def _ask_for_domains(ctx: CLIContext, question: str, default: str) -> tuple[str, ...]:
    """Ask until the answer is valid. `no` declines, although it is also Norway's domain."""
    from broker.common import public_ranges  # noqa: PLC0415 (loads cryptography)

    while True:
        words = ask_text(ctx, question, default).replace(",", " ").split()
        domains = tuple(word for word in words if word.lower() not in {NO_DOMAIN, "n", "no"})
        names = (normalize_dns_name(domain).lstrip("*.") for domain in domains)
        if all(is_dns_name(name) and name not in {"y", "yes"} for name in names):
            try:
                public_ranges.require_limited(domains)
            except PolicyRefusedError as error:
                ctx.screen.print_note(t"{error.detail}; {error.hint}")
            else:
                return domains
        ctx.screen.print_note(f"Enter a domain, or {NO_DOMAIN}.")


def require_existing_ca_matches(directory: Path, options: CAOptions) -> None:
    """Reject a repeated `init` that asks for something that the existing CA lacks.

    Raises:
        MeshExistsError: The hint is the command that changes the existing CA.
    """
    if not any(msgspec.structs.astuple(options)):
        return
    from cryptography import x509  # noqa: PLC0415 (takes 0.1 s and few commands need it)

    from broker.common.certfiles import ca_certificate, root_limits  # noqa: PLC0415 (as above)

    try:
        root, issuing = (
            x509.load_pem_x509_certificate((directory / name).read_bytes())
            for name in ("root.pem", "issuing.pem")
        )
    except OSError, ValueError:
        raise MeshExistsError(
            f"the mesh already exists, but the CA certificates in {directory} are unreadable",
            hint=Command("certmesh doctor"),
        ) from None
    if options.root_kind and options.root_kind != root_limits.read_kind(root):
        flag = ROOT_KIND_FLAGS[options.root_kind]
        raise MeshExistsError(
            f"the mesh already exists, and its root was made without {flag}; nothing was changed",
            hint=t"to replace the root: {Command(f'certmesh ca rollover start {flag}')}",
        )
    permitted = ca_certificate.list_permitted_subtrees(issuing)
    domains = (*options.domains, *filter(None, [options.host_domain.lstrip("*.")]))
    missing = [
        f"{option} {shlex.quote(value)}"
        for option, values in (("--domain", domains), ("--network", options.networks))
        for value in values
        if not any(
            root_limits.is_within(normalize_dns_name(value), subtree) for subtree in permitted
        )
    ]
    if options.crl_url and options.crl_url.rstrip("/") != ca_certificate.get_crl_url(issuing):
        missing.append(f"--crl-url {shlex.quote(options.crl_url)}")
    if options.critical_constraints and not ca_certificate.has_critical_name_constraints(issuing):
        missing.append("--critical-constraints")
    if missing:
        raise MeshExistsError(
            "the mesh already exists, and its CA was created with other options; nothing was "
            "changed",
            hint=Command(f"certmesh ca reissue {' '.join(missing)}"),
        )
