"""After a change to the sites' lists, wait for their hosts and name those that lag.

The change has succeeded by then, so nothing here fails the command.
"""

from collections.abc import Container, Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Literal, NamedTuple

from broker.cli.context import CLIContext
from broker.cli.revocation import checking_nodes
from broker.cli.terminal.polling import poll_until_result_or_timeout
from broker.common.display import vocabulary
from broker.common.errors import MeshError
from broker.common.sentences import Command, Sentence, Wording, assign_host
from broker.wire.monitoring.problems import ProblemCode
from broker.wire.people.sites import DEVICE_PREFIX, Caveat, ListSites, SiteState

State = Literal[SiteState, "unknown"]
_OBSTACLES: Mapping[str, tuple[ProblemCode, str]] = {
    "lacking": (ProblemCode.CHECK_OUTDATED, "does not have the new list yet"),
    "away": (ProblemCode.CHECK_OUTDATED, "is offline or not reporting"),
    "unknown": (ProblemCode.CHECK_OUTDATED, "is not known to have the new list"),
    "unchecked": (ProblemCode.CHECK_UNVERIFIED, "has no proxy that asks for the list"),
    "bypassed": (ProblemCode.CHECK_BYPASSED, "has a way around the list"),
    Caveat.TESTING: (ProblemCode.CHECK_OUTDATED, "has not tested the site since the change"),
    Caveat.CLOSING: (ProblemCode.CHECK_OUTDATED, "is still closing connections"),
    Caveat.UNSTORED: (ProblemCode.CHECK_OUTDATED, checking_nodes.CANNOT_STORE),
    Caveat.UNTESTED: (ProblemCode.CHECK_UNVERIFIED, checking_nodes.COULD_NOT_TEST),
}


class Outcome(NamedTuple):
    """A site's state after a change, and the names that its list covers."""

    state: State
    caveats: tuple[str, ...] = ()
    names: tuple[str, ...] = ()

    @property
    def obstacle(self) -> str:
        """Why the change is not known to hold, as a key of `_OBSTACLES`, or ""."""
        plain = "" if self.state == "enforced" else self.state
        return next((caveat for caveat in self.caveats if caveat in _OBSTACLES), plain)


Outcomes = Mapping[str, Outcome]


def wait(
    ctx: CLIContext, sites: Sequence[str], wait_ms: int, *, pending: Container[State]
) -> Outcomes:
    """Wait until no site is `pending`. One that has ended is left out of the result."""
    outcomes = dict.fromkeys(sites, Outcome("unknown"))

    def poll() -> bool | None:
        nonlocal outcomes
        view = ctx.create_api_client().call(ListSites())
        outcomes = {
            one.site: Outcome(one.state, one.caveats, one.names)
            for one in view.sites
            if one.site in sites
        }
        return None if any(one.state in pending for one in outcomes.values()) else True

    if sites:
        with suppress(MeshError):
            poll_until_result_or_timeout(poll, wait_ms)
    return outcomes


def wait_for_withdrawal(ctx: CLIContext, sites: Sequence[str], wait_ms: int) -> Outcomes:
    return wait(ctx, sites, wait_ms, pending={"lacking", "unchecked"})


def to_json(outcomes: Outcomes) -> dict[str, object]:
    return {"site_states": {site: one.state for site, one in outcomes.items()}}


def is_unenforced(outcomes: Outcomes) -> bool:
    """As for every revocation, a host that is away gets a warning but no exit status."""
    return any(one.state not in {"enforced", "away"} for one in outcomes.values())


def report_withdrawal(ctx: CLIContext, outcomes: Outcomes, name: str, what: str) -> None:
    lagging = {_get_host(site) for site, one in outcomes.items() if one.obstacle}
    for host in () if ctx.json else sorted(set(map(_get_host, outcomes)) - lagging):
        covered = (
            _describe(site, one) for site, one in outcomes.items() if _get_host(site) == host
        )
        ctx.screen.line(f"{host} enforces {what} at {', '.join(covered)}")
    _warn(ctx, outcomes, f"may still admit {name}")
    warn_of_open_connections(
        ctx, [site for site, one in outcomes.items() if Caveat.UNCLOSABLE in one.caveats]
    )


def list_unclosable(ctx: CLIContext, device: str) -> list[str] | None:
    """Return the sites that admit a device and cannot end its connections, if that is known."""
    try:
        view = ctx.create_api_client().call(ListSites())
    except MeshError:
        return None
    entry = DEVICE_PREFIX + device
    visitors = (one for one in view.visitors if device in one.devices or one.name == entry)
    own = {site for visitor in visitors for site in visitor.sites}
    return [one.site for one in view.sites if one.site in own and Caveat.UNCLOSABLE in one.caveats]


def warn_of_open_connections(ctx: CLIContext, sites: Iterable[str]) -> None:
    for site in sites:
        checking_nodes.warn_of_open_connections(ctx, _get_host(site), site)


def report_admission(ctx: CLIContext, outcomes: Outcomes, name: str) -> None:
    """A site that could not be tested admits the visitor all the same."""
    lagging = {site: one for site, one in outcomes.items() if one.state != "enforced"}
    opened = {site: one for site, one in lagging.items() if one.state == "bypassed"}
    _warn(
        ctx,
        {site: one for site, one in lagging.items() if site not in opened},
        f"may not admit {name}",
    )
    _warn(ctx, opened, "may admit others too")


def _describe(site: str, outcome: Outcome) -> str:
    names = ", ".join(outcome.names) or site
    if Caveat.EXPOSED in outcome.caveats:
        return f"{names} ({vocabulary.SITE_CAVEATS[Caveat.EXPOSED].word})"
    return names


def _warn(ctx: CLIContext, outcomes: Outcomes, consequence: str) -> None:
    """Name each site whose list is not known to hold, unless the report has said so of its host."""
    warned = {(one["code"], one["subject"]) for one in ctx.screen.problems}
    for site, outcome in outcomes.items():
        if not outcome.obstacle:
            continue
        host = _get_host(site)
        code, obstacle = _OBSTACLES[outcome.obstacle]
        if (code, host) not in warned:
            advice = _advise(site, outcome.state)
            text = Sentence(t"{host} {obstacle}, so {site} {consequence}; {advice}")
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
