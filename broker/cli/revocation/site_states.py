"""After a change to the sites' lists, wait for their hosts and name those that lag.

The change has succeeded by then, so nothing here fails the command.
"""

from collections.abc import Container, Mapping, Sequence
from contextlib import suppress
from typing import Literal

from broker.cli.context import CLIContext
from broker.cli.terminal.polling import poll_until_result_or_timeout
from broker.common.errors import MeshError
from broker.common.sentences import Command, Sentence, Wording, assign_host
from broker.wire.monitoring.problems import ProblemCode
from broker.wire.people.sites import ListSites, SiteState

State = Literal[SiteState, "unknown"]
WORDS: Mapping[SiteState, str] = {
    "enforced": "enforced",
    "lacking": "pending",
    "away": "host not reporting",
    "unchecked": "no proxy asks",
    "bypassed": "host has an open site",
}
_OBSTACLES: Mapping[State, tuple[ProblemCode, str]] = {
    "lacking": (ProblemCode.CHECK_OUTDATED, "does not have the new list yet"),
    "away": (ProblemCode.CHECK_OUTDATED, "is offline or not reporting"),
    "unknown": (ProblemCode.CHECK_OUTDATED, "is not known to have the new list"),
    "unchecked": (ProblemCode.CHECK_UNVERIFIED, "has no proxy that asks for the list"),
    "bypassed": (ProblemCode.CHECK_BYPASSED, "has a site that does not ask the check"),
}


def wait(
    ctx: CLIContext, sites: Sequence[str], wait_ms: int, *, pending: Container[State]
) -> dict[str, State]:
    """Wait until no site is `pending`, and return their states. One that has ended is left out."""
    states: dict[str, State] = dict.fromkeys(sites, "unknown")

    def poll() -> bool | None:
        nonlocal states
        view = ctx.create_api_client().call(ListSites())
        states = {one.site: one.state for one in view.sites if one.site in sites}
        return None if any(state in pending for state in states.values()) else True

    if sites:
        with suppress(MeshError):
            poll_until_result_or_timeout(poll, wait_ms)
    return states


def wait_for_withdrawal(ctx: CLIContext, sites: Sequence[str], wait_ms: int) -> dict[str, State]:
    return wait(ctx, sites, wait_ms, pending={"lacking", "unchecked"})


def is_unenforced(states: Mapping[str, State]) -> bool:
    """As for every revocation, a host that is away gets a warning but no exit status."""
    return any(state not in {"enforced", "away"} for state in states.values())


def report_withdrawal(ctx: CLIContext, states: Mapping[str, State], name: str, what: str) -> None:
    lagging = {_get_host(site) for site, state in states.items() if state != "enforced"}
    hosts = [] if ctx.json else sorted(set(map(_get_host, states)) - lagging)
    names = _fetch_names(ctx) if hosts else {}
    for host in hosts:
        covered = (names.get(site) or site for site in states if _get_host(site) == host)
        ctx.screen.line(f"{host} enforces {what} at {', '.join(covered)}")
    warn(ctx, states, f"may still admit {name}")


def _fetch_names(ctx: CLIContext) -> dict[str, str]:
    """Return what each list covers. The primary knows of no other way to an application."""
    with suppress(MeshError):
        view = ctx.create_api_client().call(ListSites())
        return {one.site: ", ".join(one.names) for one in view.sites}
    return {}


def warn(ctx: CLIContext, states: Mapping[str, State], consequence: str) -> None:
    """Name each site whose list is not in force, unless the report has said that of its host."""
    warned = {(one["code"], one["subject"]) for one in ctx.screen.problems}
    for site, state in states.items():
        if state == "enforced":
            continue
        host = _get_host(site)
        code, obstacle = _OBSTACLES[state]
        if (code, host) not in warned:
            text = Sentence(t"{host} {obstacle}, so {site} {consequence}; {_advise(site, state)}")
            ctx.screen.report(code, text, host)


def _advise(site: str, state: State) -> Wording:
    if state != "unchecked":
        return Command("certmesh doctor", on="that host")
    return Sentence(
        t"start its proxy if that is stopped, or else, "
        t"{Command(f'certmesh cert edit {site.partition("@")[0]} --allow none', on='that host')} "
        t"(for a site that you configure, see "
        t"{assign_host('that host', Command('certmesh trust check --managed'))})"
    )


def _get_host(site: str) -> str:
    return site.rpartition("@")[2]
