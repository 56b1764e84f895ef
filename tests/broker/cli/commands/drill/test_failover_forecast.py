"""`FailoverForecast`: predicts whether and how fast a standby would replace a lost primary."""

import msgspec
import pytest

from broker.cli.commands.drill.failover_forecast import FailoverForecast
from broker.common.duration import Duration
from broker.common.settings.sections import FailoverSettings
from broker.common.units import UnixSeconds
from broker.server.monitoring.status.takeover import predict_succession
from broker.wire.cluster.failover import StandbyListEntry, StandbyListView
from broker.wire.console_api import DrillCheckResult, DrillReport
from broker.wire.monitoring.problems import HealthProblem, ProblemCode
from broker.wire.node import Succession, TakeoverMode, TakeoverOutlook
from tests.support.cli.sample_views import (
    DAY_S,
    NOW,
    sample_primary_entry,
    sample_standby_list,
    standby,
    with_succession,
)

DRILL_REPORT = DrillReport(
    steps=(),
    host="nas",
    primary="atlas",
    standbys=("nas", "pi"),
    others=5,
    term=3,
    sequence=41,
    survives_until=UnixSeconds(NOW + 19 * DAY_S),
)


def make_failover_forecast(
    *lines: StandbyListEntry, copy: DrillReport = DRILL_REPORT, **rules: object
) -> FailoverForecast:
    """Build a forecast for these standbys, as seen from the node `nas`."""
    return make_forecast_from_standby_list(
        sample_standby_list(sample_primary_entry(), *(lines or (standby("nas"),)), host="nas"),
        copy,
        **rules,
    )


def make_forecast_from_standby_list(
    view: StandbyListView, copy: DrillReport = DRILL_REPORT, **rules: object
) -> FailoverForecast:
    """Build a forecast from a `StandbyListView` and failover settings."""
    settings = FailoverSettings(**rules)  # type: ignore[arg-type]  # named settings
    succession = predict_succession(settings, view.lines, "automatic")
    return FailoverForecast(view, copy, NOW, TakeoverOutlook("automatic", succession=succession))


def find_forecast_step(prediction: FailoverForecast, name: str) -> DrillCheckResult:
    """Return the forecast step with this name."""
    return next(step for step in prediction.iter_drill_results() if step.name == name)


def test_ready_standby_takes_over_after_grace_period_plus_three_probe_intervals() -> None:
    prediction = make_failover_forecast()
    assert (
        prediction.successor_standby and prediction.successor_standby.host,
        prediction.takeover_ms,
    ) == (
        "nas",
        45_000,
    )
    assert {step.state for step in prediction.iter_drill_results()} == {"ok"}
    assert (
        find_forecast_step(prediction, "takeover time").detail
        == "at most 45 s: grace 30s + 3 ticks of 5s"
    )
    assert (
        find_forecast_step(prediction, "standby nas").detail
        == "ready; lag 0, CA unlocked, last seen now"
    )


@pytest.mark.parametrize(
    ("state", "takeover_ms"),
    [
        ("ready", 45_000),
        ("away", 55_000),
        ("locked", 45_000),
        ("lagging", 45_000),
        ("unready", 45_000),
        ("nominated", 45_000),
    ],
)
def test_unresponsive_first_standby_delays_predicted_takeover_but_locked_one_does_not(
    state: str, takeover_ms: int
) -> None:
    """A locked standby is skipped immediately, but a silent one must time out first."""
    prediction = make_failover_forecast(standby("nas", state), standby("pi", rank=1))
    assert prediction.takeover_ms == takeover_ms
    assert prediction.successor_standby is not None
    assert prediction.successor_standby.host == ("nas" if state == "ready" else "pi")
    assert find_forecast_step(prediction, "standby nas").state == (
        "ok" if state == "ready" else "warn"
    )


HINT = "on nas, open the ports"


@pytest.mark.parametrize("others", [(), ("pi",)])
def test_forecast_fails_when_first_standby_is_unreachable(others: tuple[str, ...]) -> None:
    """An unreachable standby would be isolated or become a primary that no member can reach."""
    reason = "unreachable at 10.77.0.12:7643: did not answer"
    unreachable = standby("nas", "unreachable", reason=reason, hint=HINT)
    prediction = make_failover_forecast(unreachable, *(standby(name, rank=1) for name in others))
    assert find_forecast_step(prediction, "standby nas").detail.startswith(reason)
    assert (
        find_forecast_step(prediction, "succession").state,
        find_forecast_step(prediction, "succession").hint,
    ) == (
        "fail",
        HINT,
    )


def test_unreachable_standby_ranked_after_successor_is_only_a_warning() -> None:
    prediction = make_failover_forecast(
        standby("nas"), standby("pi", "unreachable", rank=1, hint=HINT)
    )
    assert (
        find_forecast_step(prediction, "succession").state,
        find_forecast_step(prediction, "standby pi").state,
    ) == (
        "ok",
        "warn",
    )


def test_silent_standby_ranked_after_successor_adds_no_delay() -> None:
    prediction = make_failover_forecast(standby("nas"), standby("pi", "away", rank=1))
    assert prediction.takeover_ms == 45_000
    assert "stagger" not in find_forecast_step(prediction, "takeover time").detail


def test_locked_standby_hint_names_command_and_host() -> None:
    prediction = make_failover_forecast(
        standby("nas"), standby("pi", "locked", ca="locked", rank=1)
    )
    standby_step = find_forecast_step(prediction, "standby pi")
    assert (standby_step.state, standby_step.hint) == ("warn", "certmesh ca unlock, on pi")
    assert "locked" in standby_step.detail


@pytest.mark.parametrize("state", ["locked", "lagging", "away", "unready", "nominated"])
def test_forecast_fails_without_ready_standby(state: str) -> None:
    prediction = make_failover_forecast(standby("nas", state))
    assert (prediction.successor_standby, prediction.takeover_ms) == (None, None)
    assert find_forecast_step(prediction, "succession").state == "fail"
    assert find_forecast_step(prediction, "takeover time").state == "skip"


def test_drill_warns_of_a_standby_that_is_missing_from_the_copied_ledger() -> None:
    prediction = make_failover_forecast(
        copy=msgspec.structs.replace(DRILL_REPORT, standbys=("pi",))
    )
    assert find_forecast_step(prediction, "standby nas").state == "warn"


def test_drill_takes_the_successor_and_the_time_from_the_broker() -> None:
    outlook = TakeoverOutlook("automatic", succession=Succession("pi", takeover_ms=7_000))
    prediction = make_failover_forecast(standby("nas"), standby("pi", rank=1))
    prediction = msgspec.structs.replace(prediction, outlook=outlook)
    assert "pi" in find_forecast_step(prediction, "succession").detail
    assert "7 s" in find_forecast_step(prediction, "takeover time").detail


@pytest.mark.parametrize(
    ("mode", "state", "takeover_ms"),
    [
        ("automatic", "ok", 45_000),
        ("caretaker", "warn", 45_000),
        ("manual", "fail", None),
        ("unwitnessed", "fail", None),
    ],
)
def test_drill_follows_the_broker_however_many_hosts_are_enrolled(
    mode: TakeoverMode, state: str, takeover_ms: int | None
) -> None:
    prediction = msgspec.structs.replace(
        make_failover_forecast(), outlook=with_succession(TakeoverOutlook(mode), standby("nas"))
    )
    assert find_forecast_step(prediction, "takeover time").state == state
    assert prediction.takeover_ms == takeover_ms


def test_drill_warns_if_the_broker_expects_ocsp_to_pause() -> None:
    outlook = with_succession(TakeoverOutlook("caretaker", pauses_ocsp=True), standby("nas"))
    prediction = msgspec.structs.replace(make_failover_forecast(), outlook=outlook)
    assert find_forecast_step(prediction, "OCSP").state == "warn"


def test_expired_certificate_fails_the_drill_if_the_broker_reports_it() -> None:
    copy = msgspec.structs.replace(DRILL_REPORT, survives_until=NOW)
    problems = (HealthProblem(ProblemCode.MEMBER_EXPIRED, "pi has expired"),)
    prediction = msgspec.structs.replace(make_failover_forecast(copy=copy), problems=problems)
    assert find_forecast_step(prediction, "without any CA").state == "fail"


def test_takeover_time_uses_configured_grace_period_rank_delay_and_probe_interval() -> None:
    prediction = make_failover_forecast(
        standby("nas", "away"),
        standby("pi", rank=1),
        grace=Duration(3000),
        stagger=Duration(1000),
        tick=Duration(500),
    )
    assert prediction.takeover_ms == 5500
    assert "grace 3s + stagger 1s for each of nas + 3 ticks of 500ms" in (
        find_forecast_step(prediction, "takeover time").detail
    )


def test_forecast_warns_when_takeover_is_currently_blocked() -> None:
    view = sample_standby_list(sample_primary_entry(), standby("nas"), withheld="isolated")
    assert find_forecast_step(make_forecast_from_standby_list(view), "succession").state == "warn"
    following = sample_standby_list(
        powers="following: another host is or may be the primary", phase="following"
    )
    assert (
        find_forecast_step(make_forecast_from_standby_list(following), "succession").state == "ok"
    )
    powers = "caretaker: the other key holder may still be running behind a network partition"
    assert (
        "standby promote"
        in find_forecast_step(
            make_forecast_from_standby_list(sample_standby_list(powers=powers)), "succession"
        ).detail
    )


@pytest.mark.parametrize(
    ("until", "state"),
    [
        (None, "warn"),
        (NOW, "skip"),
        (NOW - 1, "skip"),
        (NOW + 44, "warn"),
        (NOW + 46, "ok"),
    ],
)
def test_forecast_warns_when_certificate_expires_before_takeover_completes(
    until: UnixSeconds | None, state: str
) -> None:
    prediction = make_failover_forecast(
        copy=msgspec.structs.replace(DRILL_REPORT, survives_until=until)
    )
    assert find_forecast_step(prediction, "without any CA").state == state
