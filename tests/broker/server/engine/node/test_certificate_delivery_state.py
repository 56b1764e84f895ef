"""How `compute_deployment_status` summarizes the deployment status of a host's certificate."""

from typing import Any

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from broker.common.units import UnixSeconds
from broker.server.engine.node.logic.certificate import (
    DELIVERY_S_MAX,
    DeploymentStatusInputs,
    compute_deployment_status,
    compute_deployment_timeout_s,
)

NOW = UnixSeconds(1_800_000_000)
DAY_S = 86_400
SILENT_S = 30
HEALTHY = DeploymentStatusInputs(
    serial="02",
    issued_at=UnixSeconds(NOW - DAY_S),
    not_after=UnixSeconds(NOW + 29 * DAY_S),
    reported="served",
    served_serial="02",
    serving_until=UnixSeconds(NOW + 29 * DAY_S),
    seen_at=NOW,
    silent_s=SILENT_S,
)


def compute_delivery_state_with(**changed: Any) -> str:
    """Return the delivery state of a healthy host with these fields overridden."""
    return compute_deployment_status(msgspec.structs.replace(HEALTHY, **changed), NOW)


def make_timestamp_seconds_ago(seconds: int) -> UnixSeconds:
    return UnixSeconds(NOW - seconds)


@pytest.mark.parametrize("reported", ["served", "installed", "stale", "failed", "unknown"])
def test_state_reported_for_newest_certificate_is_returned_unchanged(reported: str) -> None:
    assert compute_delivery_state_with(reported=reported) == reported


@pytest.mark.parametrize("reported", ["served", "installed", "stale", "failed"])
def test_expired_takes_precedence_over_all_other_states(reported: str) -> None:
    assert (
        compute_delivery_state_with(
            reported=reported, serving_until=NOW, seen_at=make_timestamp_seconds_ago(DAY_S)
        )
        == "expired"
    )
    assert (
        compute_delivery_state_with(reported=reported, serving_until=UnixSeconds(NOW + 1))
        != "expired"
    )


def test_state_is_expired_if_host_serves_expired_certificate_despite_newer_one() -> None:
    assert (
        compute_delivery_state_with(
            reported="failed", served_serial="01", serving_until=make_timestamp_seconds_ago(1)
        )
        == "expired"
    )


@pytest.mark.parametrize("reported", ["served", "stale", "failed"])
def test_silent_host_is_offline_regardless_of_its_last_report(reported: str) -> None:
    assert (
        compute_delivery_state_with(reported=reported, seen_at=make_timestamp_seconds_ago(SILENT_S))
        == reported
    )
    assert (
        compute_delivery_state_with(
            reported=reported, seen_at=make_timestamp_seconds_ago(SILENT_S + 1)
        )
        == "away"
    )


def test_host_without_heartbeat_is_offline_if_it_ever_reported_and_otherwise_unknown() -> None:
    """After a failover, the roster has the host's last report but no heartbeat from it."""
    assert (
        compute_delivery_state_with(reported="unknown", served_serial="", seen_at=None) == "unknown"
    )
    assert compute_delivery_state_with(reported="served", seen_at=None) == "away"


@pytest.mark.parametrize("reported", ["served", "installed"])
def test_serving_old_certificate_becomes_stale_after_delivery_timeout(reported: str) -> None:
    behind = {"reported": reported, "served_serial": "01"}
    assert (
        compute_delivery_state_with(**behind, issued_at=make_timestamp_seconds_ago(DELIVERY_S_MAX))
        == reported
    )
    assert (
        compute_delivery_state_with(
            **behind, issued_at=make_timestamp_seconds_ago(DELIVERY_S_MAX + 1)
        )
        == "stale"
    )


@pytest.mark.parametrize("reported", ["stale", "failed"])
def test_failure_reported_for_old_certificate_is_returned_unchanged(reported: str) -> None:
    """A host that rolled back reports `failed` for the previous certificate."""
    assert (
        compute_delivery_state_with(
            reported=reported, served_serial="01", issued_at=make_timestamp_seconds_ago(DAY_S)
        )
        == reported
    )


def test_delivery_timeout_shrinks_with_certificate_lifetime() -> None:
    assert compute_deployment_timeout_s(NOW, UnixSeconds(NOW + 300)) == 30
    assert compute_deployment_timeout_s(NOW, UnixSeconds(NOW + 30 * DAY_S)) == DELIVERY_S_MAX
    short = {"not_after": UnixSeconds(NOW + 260), "serving_until": UnixSeconds(NOW + 50)}
    assert (
        compute_delivery_state_with(
            served_serial="01", issued_at=make_timestamp_seconds_ago(40), **short
        )
        == "stale"
    )


def test_host_without_certificate_is_unknown() -> None:
    empty = {"serial": "", "issued_at": None, "not_after": None, "serving_until": None}
    assert compute_delivery_state_with(**empty, reported="unknown", served_serial="") == "unknown"


MOMENTS = st.one_of(st.none(), st.integers(NOW - 40 * DAY_S, NOW + 40 * DAY_S))


@given(
    reported=st.sampled_from(["served", "installed", "stale", "failed", "unknown"]),
    served_serial=st.sampled_from(["", "01", "02"]),
    issued_at=MOMENTS,
    not_after=MOMENTS,
    serving_until=MOMENTS,
    seen_at=MOMENTS,
)
def test_healthy_state_is_never_returned_for_expired_silent_or_outdated_host(**known: Any) -> None:
    result = compute_delivery_state_with(**known)
    if result in {"served", "installed"}:
        assert known["serving_until"] is None or known["serving_until"] > NOW
        assert known["seen_at"] is not None
        assert NOW - known["seen_at"] <= SILENT_S
        issued_at = known["issued_at"]
        if known["served_serial"] != "02" and issued_at is not None and known["not_after"]:
            assert NOW - issued_at <= DELIVERY_S_MAX
