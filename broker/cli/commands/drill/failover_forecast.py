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
from broker.common.units import UnixSeconds
from broker.wire.cluster.failover import StandbyListEntry, StandbyListView
from broker.wire.console_api import DrillCheckResult, DrillReport
from broker.wire.monitoring.problems import HealthProblem, ProblemCode
from broker.wire.node import Succession, TakeoverOutlook

HINTS_BY_STATE: Mapping[str, str] = MappingProxyType(
    {
        "locked": "certmesh ca unlock, on {host}",
        "lagging": "certmesh standby sync, on {host}",
        "away": "certmesh up, on {host}",
        "nominated": "certmesh up, on {host}; it fetches the CA key automatically",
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
                yield DrillCheckResult(f"{gap.feature} on {standby.host}", "warn", detail, gap.hint)
        yield self._build_takeover_candidate_drill_result()
        yield self._build_takeover_time_result()
        if self.outlook.pauses_ocsp and self.successor_standby is not None:
            detail = "after a crash, OCSP answers tryLater until you promote the remaining host"
            hint = "add a third host that is always on"
            yield DrillCheckResult("OCSP", "warn", detail, hint)
        if self.view.root_key is not None:
            yield self._build_root_key_result(self.view.root_key)
        yield self._build_ca_outage_tolerance_result()

    def _build_root_key_result(self, host: str) -> DrillCheckResult:
        """Say where the root key is. A takeover does not need it, but later changes do."""
        sharing = self.view.root_key_sharing
        detail = root_key.describe(host, sharing)
        if sharing == "shared":
            return DrillCheckResult("root key", "ok", detail)
        is_settled = host and sharing != "undecided"
        detail = f"{detail}, and {root_key.NEED}"
        hint = root_key.advise(host, sharing)
        return DrillCheckResult("root key", "skip" if is_settled else "warn", detail, hint)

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
                yield DrillCheckResult(name, "warn", detail, "certmesh standby sync, on this host")
            elif standby.missed_by:
                hint = f"certmesh doctor, on {standby.missed_by[0]}"
                yield DrillCheckResult(
                    name,
                    "warn",
                    f"{standby_text.describe_cut_off_members(standby)}; {state_text}",
                    hint,
                )
            elif standby.state == "ready":
                yield DrillCheckResult(name, "ok", f"ready; {state_text}")
            else:
                hint = standby.hint or HINTS_BY_STATE.get(standby.state, "").format(
                    host=standby.host
                )
                yield DrillCheckResult(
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
                standby.hint
                for standby in standby_text.list_standbys(self.view.lines)
                if standby.hint
            )
            primaries = (line.host for line in self.view.lines if line.role == "primary")
            primary = next(primaries, "the primary")
            hint = next(hints, f"certmesh standby nominate HOST --wait 1m, on {primary}")
            detail = "no standby is ready to take over"
            return DrillCheckResult("succession", "fail", detail, hint)
        if self.database_loss:
            hint = survival.DATABASE_HINT
            return DrillCheckResult("succession", "fail", self.database_loss, hint)
        if unreachable := self._find_standby(self.succession.unreachable):
            detail = f"{unreachable.host} would take over first, but other hosts cannot reach it"
            return DrillCheckResult("succession", "fail", detail, unreachable.hint)
        warnings = [
            standby_text.describe_primary_restrictions(self.view, "certmesh standby promote"),
            self.view.withheld,
        ]
        if warning := next(filter(None, warnings), ""):
            return DrillCheckResult("succession", "warn", warning, "certmesh standby list")
        return DrillCheckResult("succession", "ok", f"{self.successor_standby.host} is next")

    def _build_takeover_time_result(self) -> DrillCheckResult:
        """Return the drill result that says how long a failover would take at most."""
        takeover_ms = self.takeover_ms
        successor = self.successor_standby
        if successor is None or self.database_loss:
            return DrillCheckResult("takeover time", "skip", "no standby can take over")
        if takeover_ms is None:
            hint = f"certmesh standby promote, on {successor.host}"
            if self.outlook.mode == "unwitnessed":
                hint = "start or add a host; to see which are offline: certmesh host list"
            return DrillCheckResult("takeover time", "fail", self.succession.detail, hint)
        detail = f"at most {format_duration(takeover_ms / 1000)}: {self.succession.detail}"
        if self.outlook.mode == "caretaker":
            hint = (
                "keep a third host online, or after a failover run on the new primary: "
                "certmesh standby promote"
            )
            pair_detail = (
                f"{detail}; without a third host online, {successor.host} cannot enroll hosts "
                "until it is confirmed"
            )
            return DrillCheckResult("takeover time", "warn", pair_detail, hint)
        return DrillCheckResult("takeover time", "ok", detail)

    def _build_ca_outage_tolerance_result(self) -> DrillCheckResult:
        """Return the drill result that says how long members keep working without any CA."""
        until = self.report.survives_until
        if until is None:
            return DrillCheckResult("without any CA", "warn", "no host has a certificate yet")
        if until <= self.now:
            for problem in self.problems:
                if problem.code in EXPIRY_CODES:
                    return DrillCheckResult("without any CA", "fail", problem.text, problem.remedy)
            return DrillCheckResult("without any CA", "skip", "a host's certificate has expired")
        detail = (
            f"all hosts keep working until {format_rfc3339(until)} "
            f"({format_duration(until - self.now)})"
        )
        if (until - self.now) * 1000 < (self.takeover_ms or 0):
            hint = "to see which certificate expires first: certmesh host list"
            return DrillCheckResult(
                "without any CA", "warn", f"{detail}, but a failover takes longer", hint
            )
        return DrillCheckResult("without any CA", "ok", detail)
