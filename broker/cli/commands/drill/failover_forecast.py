"""Present the broker's forecast of a takeover as the steps of a drill. Does no I/O.

`DrillReport`, from a simulated failover on a copy, shows whether the files can be opened. The
running broker says which standbys are ready, and whether the election would let one take over.
"""

from collections.abc import Iterator, Mapping
from types import MappingProxyType

import msgspec

from broker.common.display import root_key, standby_text, survival
from broker.common.display.formatting import format_rfc3339
from broker.common.duration import format_age, format_duration
from broker.common.sentences import Command, Sentence, Wording
from broker.common.units import UnixSeconds
from broker.wire.cluster.failover import StandbyListEntry, StandbyListView
from broker.wire.console_api import DrillCheckResult, DrillReport, build_check
from broker.wire.monitoring.problems import HealthProblem, ProblemCode
from broker.wire.node import Succession, TakeoverOutlook

HINTS_BY_STATE: Mapping[str, Wording] = MappingProxyType(
    {
        "locked": Command("certmesh ca unlock", on="{host}", host_last=True),
        "lagging": Command("certmesh standby sync", on="{host}", host_last=True),
        "away": Command("certmesh up", on="{host}", host_last=True),
        "nominated": Sentence(
            t"{Command('certmesh up', on='{host}', host_last=True)}; it fetches the CA key "
            t"automatically"
        ),
    }
)
EXPIRY_CODES = frozenset(
    {
        ProblemCode.CA_EXPIRED,
        ProblemCode.CERTIFICATE_EXPIRED,
        ProblemCode.MEMBER_EXPIRED,
        ProblemCode.SERVICE_EXPIRED,
    }
)


class FailoverForecast(msgspec.Struct, frozen=True):
    """A prediction of what would happen if the primary failed now.

    Attributes:
        view: The failover order as this node sees it.
        report: The result of the simulated failover.
        now: The current wall-clock time.
        outlook: The broker's forecast.
        database_loss: Why the ledger's database would be lost with the primary, or "".
        problems: The broker's list of problems.
    """

    view: StandbyListView
    report: DrillReport
    now: UnixSeconds
    outlook: TakeoverOutlook
    database_loss: str = ""
    problems: tuple[HealthProblem, ...] = ()

    @property
    def succession(self) -> Succession:
        return self.outlook.succession or Succession()

    @property
    def successor_standby(self) -> StandbyListEntry | None:
        return self._find_standby(self.succession.host)

    @property
    def takeover_ms(self) -> int | None:
        return self.succession.takeover_ms

    def _find_standby(self, host: str) -> StandbyListEntry | None:
        return next((line for line in self.view.lines if line.host == host), None)

    def iter_drill_results(self) -> Iterator[DrillCheckResult]:
        """Yield the drill steps in display order."""
        yield from self._iter_standby_readiness_results()
        for standby in standby_text.list_standbys(self.view.lines):
            for gap in standby.gaps:
                detail = standby_text.format_gap(standby, gap)
                yield build_check(
                    f"{gap.feature} on {standby.host}", "warn", detail, gap.marked_hint
                )
        yield self._build_takeover_candidate_drill_result()
        yield self._build_takeover_time_result()
        if self.outlook.pauses_ocsp and self.successor_standby is not None:
            detail = "after a crash, OCSP answers tryLater until you promote the remaining host"
            hint = "add a third host that is always on"
            yield build_check("OCSP", "warn", detail, hint)
        if self.view.root_key is not None:
            yield self._build_root_key_result(self.view.root_key)
        yield self._build_ca_outage_tolerance_result()

    def _build_root_key_result(self, host: str) -> DrillCheckResult:
        """Say where the root key is. A takeover does not need it, but later changes do."""
        sharing = self.view.root_key_sharing
        detail = root_key.describe(host, sharing)
        if sharing == "shared":
            return build_check("root key", "ok", detail)
        is_settled = host and sharing != "undecided"
        detail = f"{detail}, and {root_key.NEED}"
        hint = root_key.advise(host, sharing)
        return build_check("root key", "skip" if is_settled else "warn", detail, hint)

    def _iter_standby_readiness_results(self) -> Iterator[DrillCheckResult]:
        for standby in standby_text.list_standbys(self.view.lines):
            lag = "unknown" if standby.lag is None else str(standby.lag)
            state_text = (
                f"lag {lag}, CA {standby.ca or 'unknown'}, last seen "
                f"{self._format_last_seen(standby)}"
            )
            name = f"standby {standby.host}"
            if standby.state == "ready" and standby.host not in self.report.standbys:
                detail = f"ready, but missing from the list of hosts here: {state_text}"
                yield build_check(
                    name,
                    "warn",
                    detail,
                    Command("certmesh standby sync", on="this host", host_last=True),
                )
            elif standby.missed_by:
                hint: Wording = Command("certmesh doctor", on=standby.missed_by[0], host_last=True)
                yield build_check(
                    name,
                    "warn",
                    f"{standby_text.describe_cut_off_members(standby)}; {state_text}",
                    hint,
                )
            elif standby.state == "ready":
                yield build_check(name, "ok", f"ready; {state_text}")
            else:
                hint = standby.marked_hint or HINTS_BY_STATE.get(standby.state, "").format(
                    host=standby.host
                )
                yield build_check(
                    name,
                    "warn",
                    f"{standby_text.format_standby_state(standby)}; {state_text}",
                    hint,
                )

    def _format_last_seen(self, standby: StandbyListEntry) -> str:
        return (
            "now" if standby.host == self.view.host else format_age(standby.last_heard_at, self.now)
        )

    def _build_takeover_candidate_drill_result(self) -> DrillCheckResult:
        if self.successor_standby is None:
            hints = (
                standby.marked_hint
                for standby in standby_text.list_standbys(self.view.lines)
                if standby.hint
            )
            primaries = (line.host for line in self.view.lines if line.role == "primary")
            primary = next(primaries, "the primary")
            hint: Wording = next(
                hints,
                Command("certmesh standby nominate HOST --wait 1m", on=primary, host_last=True),
            )
            detail = "no standby is ready to take over"
            return build_check("succession", "fail", detail, hint)
        if self.database_loss:
            hint = survival.DATABASE_HINT
            return build_check("succession", "fail", self.database_loss, hint)
        if unreachable := self._find_standby(self.succession.unreachable):
            detail = f"{unreachable.host} would take over first, but other hosts cannot reach it"
            return build_check("succession", "fail", detail, unreachable.marked_hint)
        warnings = [
            standby_text.describe_primary_restrictions(
                self.view, Command("certmesh standby promote")
            ),
            self.view.withheld,
        ]
        if warning := next(filter(None, warnings), ""):
            return build_check("succession", "warn", warning, Command("certmesh standby list"))
        return build_check("succession", "ok", f"{self.successor_standby.host} is next")

    def _build_takeover_time_result(self) -> DrillCheckResult:
        """Return the drill result that says how long a failover would take at most."""
        takeover_ms = self.takeover_ms
        successor = self.successor_standby
        if successor is None or self.database_loss:
            return build_check("takeover time", "skip", "no standby can take over")
        if takeover_ms is None:
            hint: Wording = Command("certmesh standby promote", on=successor.host, host_last=True)
            if self.outlook.mode == "unwitnessed":
                hint = Sentence(
                    t"start or add a host; to see which are offline: "
                    t"{Command('certmesh host list')}"
                )
            return build_check("takeover time", "fail", self.succession.detail, hint)
        detail = f"at most {format_duration(takeover_ms / 1000)}: {self.succession.detail}"
        if self.outlook.mode == "caretaker":
            hint = Sentence(
                t"keep a third host online, or after a failover run "
                t"{Command('certmesh standby promote', on='the new primary')}"
            )
            pair_detail = (
                f"{detail}; without a third host online, {successor.host} cannot enroll hosts "
                "until it is confirmed"
            )
            return build_check("takeover time", "warn", pair_detail, hint)
        return build_check("takeover time", "ok", detail)

    def _build_ca_outage_tolerance_result(self) -> DrillCheckResult:
        """Return the drill result that says how long members keep working without any CA."""
        until = self.report.survives_until
        if until is None:
            return build_check("without any CA", "warn", "no host has a certificate yet")
        if until <= self.now:
            for problem in self.problems:
                if problem.code in EXPIRY_CODES:
                    return build_check(
                        "without any CA", "fail", problem.marked_text, problem.marked_remedy
                    )
            return build_check("without any CA", "skip", "a host's certificate has expired")
        detail = (
            f"all hosts keep working until {format_rfc3339(until)} "
            f"({format_duration(until - self.now)})"
        )
        if (until - self.now) * 1000 < (self.takeover_ms or 0):
            hint = Sentence(
                t"to see which certificate expires first: {Command('certmesh host list')}"
            )
            return build_check(
                "without any CA", "warn", f"{detail}, but a failover takes longer", hint
            )
        return build_check("without any CA", "ok", detail)
