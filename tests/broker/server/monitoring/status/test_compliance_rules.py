"""The individual rules of `evaluate_compliance`."""

from typing import Any

import msgspec
import pytest

from broker.common.units import UnixSeconds
from broker.server.monitoring.status.logic.compliance import (
    BACKUP_AGE_S_MAX,
    DAY_S,
    ComplianceInputs,
    evaluate_compliance,
)
from broker.wire.authority.policy import Policy
from broker.wire.node import OutageToleranceView

NOW = UnixSeconds(1_000 * DAY_S)
POLICY = Policy(names=("*.internal",))
OUTAGE = OutageToleranceView(
    7 * DAY_S, 8 * DAY_S, met=True, weakest="pi", survives_until=UnixSeconds(NOW + 19 * DAY_S)
)
SHORT = msgspec.structs.replace(
    OUTAGE, met=False, survives_until=UnixSeconds(NOW + DAY_S), advice="start pi"
)
COMPLIANT = ComplianceInputs(
    policy=POLICY,
    enrollment_open=True,
    slots=("passphrase", "credential"),
    unattended=("credential",),
    locked=False,
    is_primary=True,
    members=3,
    standbys=("nas",),
    ready=("nas",),
    last_backup_at=UnixSeconds(NOW - 3600),
    outage=OUTAGE,
    expired=(),
    outside=(),
    clock_off_s=0,
    clock_limit_s=60,
    reviews=0,
    rows=41,
    first_bad=None,
    witnesses=2,
    contradicted_by=(),
)


def find_failing_compliance_rules(**changed: Any) -> dict[str, str]:
    """Apply changes to the compliant inputs and return the rules whose state is not "ok"."""
    lines = evaluate_compliance(msgspec.structs.replace(COMPLIANT, **changed), NOW)
    assert len({line.rule for line in lines}) == len(lines)
    for line in lines:
        assert line.state == "ok" or line.hint, f"{line.rule} has no hint"
    return {line.rule: line.state for line in lines if line.state != "ok"}


def test_compliant_inputs_pass_every_rule() -> None:
    assert find_failing_compliance_rules() == {}


def policy(**changed: Any) -> Policy:
    """Return a policy with some changes."""
    return msgspec.structs.replace(POLICY, **changed)


@pytest.mark.parametrize(
    ("changed", "rule"),
    [
        ({"policy": policy(approval=False)}, "approval"),
        ({"policy": policy(operator_required=False)}, "operator"),
        ({"policy": policy(profile="my-organization")}, "enrollment"),
        ({"slots": ("credential",)}, "ca-at-rest"),
        ({"policy": policy(unattended=False)}, "unlock"),
        ({"standbys": (), "ready": ()}, "standby"),
        ({"ready": ()}, "standby"),
        ({"last_backup_at": None}, "backup"),
        ({"last_backup_at": UnixSeconds(NOW - BACKUP_AGE_S_MAX - 1)}, "backup"),
        ({"outage": SHORT}, "outage-budget"),
        ({"expired": ("pi",)}, "certificates"),
        ({"outside": ("pi",)}, "policy"),
        ({"first_bad": 7}, "audit"),
        ({"contradicted_by": ("nas",)}, "witnesses"),
        ({"witnesses": 0}, "witnesses"),
        ({"clock_off_s": -61}, "clock"),
        ({"reviews": 1}, "reviews"),
    ],
)
def test_each_violation_fails_exactly_one_rule(changed: dict[str, Any], rule: str) -> None:
    assert find_failing_compliance_rules(**changed) == {rule: "fail"}


@pytest.mark.parametrize(
    "changed",
    [
        {"policy": policy(profile="just-me", approval=False, operator_required=False)},
        {"policy": policy(profile="just-me")},
        {"enrollment_open": False},
        {"unattended": (), "slots": ("passphrase",)},
        {"last_backup_at": UnixSeconds(NOW - BACKUP_AGE_S_MAX)},
        {"clock_off_s": 60},
    ],
)
def test_inputs_that_meet_or_exceed_the_security_profile_pass_every_rule(
    changed: dict[str, Any],
) -> None:
    assert find_failing_compliance_rules(**changed) == {}


def test_compliance_warns_if_audit_witnesses_cannot_be_checked_or_ca_is_locked() -> None:
    assert find_failing_compliance_rules(witnesses=0, is_primary=False) == {"witnesses": "warn"}
    assert find_failing_compliance_rules(locked=True) == {"unlocked": "warn"}


def test_compliance_warns_if_policy_does_not_guarantee_the_required_outage_tolerance() -> None:
    lucky = msgspec.structs.replace(OUTAGE, planned_s=3 * DAY_S, advice="certmesh ca policy set")
    assert find_failing_compliance_rules(outage=lucky) == {"outage-budget": "warn"}
    empty = OutageToleranceView(7 * DAY_S, 8 * DAY_S, met=False)
    assert find_failing_compliance_rules(outage=empty) == {"outage-budget": "warn"}


def test_long_host_list_is_truncated_to_five_names() -> None:
    lines = evaluate_compliance(
        msgspec.structs.replace(COMPLIANT, expired=tuple(f"h{n}" for n in range(9))), NOW
    )
    (line,) = [line for line in lines if line.rule == "certificates"]
    assert line.detail.endswith(": h0, h1, h2, h3, h4 and 4 more")
