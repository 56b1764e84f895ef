"""The compliance rules, evaluated as a pure function of `ComplianceInputs`.

`fail` marks a condition that would cause harm during an outage or that violates the profile. `warn`
marks one that the operator should know about but may have chosen. A rule that cannot be evaluated
on this node reports `warn`, never `ok`.
"""

from collections.abc import Iterator
from functools import partial
from typing import Literal

import msgspec

from broker.common.display.formatting import format_count
from broker.common.sentences import Command, Sentence, Wording
from broker.common.text import TEXT_LENGTH_MAX, abbreviate_list
from broker.common.units import DAY_S, UnixSeconds
from broker.wire.authority.policy import Policy
from broker.wire.authority.profiles import PROFILES, PROFILES_WITHOUT_CODES
from broker.wire.cluster.audit import ComplianceRuleResult
from broker.wire.command_spans import pack
from broker.wire.node import OutageToleranceView

BACKUP_AGE_S_MAX = 2 * DAY_S
_format_hosts = partial(abbreviate_list, limit=5)

State = Literal["ok", "warn", "fail"]


class ComplianceInputs(msgspec.Struct, frozen=True):
    """The state that the compliance rules are evaluated against.

    Attributes:
        policy: The current policy.
        enrollment_open: Whether TOTP enrollment is enabled.
        slots: The kinds of this node's unlock slots.
        unattended: The slot kinds that unlock the CA automatically.
        locked: Whether the CA is locked on this node.
        is_primary: Whether this node is the primary, the only one that receives member reports.
        members: The number of active members, including this node.
        standbys: Host names of the standbys.
        ready: The standbys that could take over now.
        last_backup_at: The time of this node's last backup, or None.
        outage: How long the mesh keeps working without the CA.
        expired: Hosts whose certificate has expired.
        outside: Hosts with names that the policy does not allow.
        clock_off_s: This node's clock offset from the other members.
        clock_limit_s: The largest acceptable clock offset.
        reviews: The number of unreviewed merge conflicts.
        rows: The number of verified journal entries.
        first_bad: The first journal entry that failed verification, or None.
        witnesses: The number of members that recently confirmed the journal.
        contradicted_by: Hosts that recorded a different journal.
    """

    policy: Policy
    enrollment_open: bool
    slots: tuple[str, ...]
    unattended: tuple[str, ...]
    locked: bool
    is_primary: bool
    members: int
    standbys: tuple[str, ...]
    ready: tuple[str, ...]
    last_backup_at: UnixSeconds | None
    outage: OutageToleranceView
    expired: tuple[str, ...]
    outside: tuple[str, ...]
    clock_off_s: int
    clock_limit_s: int
    reviews: int
    rows: int
    first_bad: int | None
    witnesses: int
    contradicted_by: tuple[str, ...]


def evaluate_compliance(
    inputs: ComplianceInputs, now: UnixSeconds
) -> tuple[ComplianceRuleResult, ...]:
    """Return the result of each rule, in a fixed order."""
    return (
        *_evaluate_enrollment_rules(inputs),
        *_evaluate_ca_key_protection_rules(inputs),
        *_evaluate_availability_rules(inputs, now),
        *_evaluate_member_certificate_rules(inputs),
        *_evaluate_audit_log_rules(inputs),
        *_evaluate_clock_and_conflict_rules(inputs),
    )


def _evaluate_enrollment_rules(inputs: ComplianceInputs) -> Iterator[ComplianceRuleResult]:
    policy = inputs.policy
    profile = PROFILES[inputs.policy.profile]
    yield _evaluate_setting_required_by_profile(
        "approval",
        required=profile.approval,
        enabled=policy.approval,
        on_text="TOTP enrollment requires approval",
        off_text="TOTP enrollment does not require approval",
        hint=Sentence(
            t"required by profile {policy.profile}: "
            t"{Command('certmesh ca policy set approval=yes')}"
        ),
    )
    yield _evaluate_setting_required_by_profile(
        "operator",
        required=profile.operator_required,
        enabled=policy.operator_required,
        on_text="decisions require an operator name",
        off_text="decisions do not require an operator name",
        hint=Sentence(
            t"required by profile {policy.profile}: "
            t"{Command('certmesh ca policy set operator_required=yes')}"
        ),
    )
    if inputs.enrollment_open and policy.profile in PROFILES_WITHOUT_CODES:
        detail = f"TOTP enrollment is open, but profile {policy.profile} requires it to be closed"
        yield _make_rule_result("enrollment", "fail", detail, Command("certmesh enrollment close"))
    else:
        yield _make_rule_result("enrollment", "ok", "open" if inputs.enrollment_open else "closed")


def _evaluate_ca_key_protection_rules(inputs: ComplianceInputs) -> Iterator[ComplianceRuleResult]:
    passphrases = inputs.slots.count("passphrase")
    if passphrases:
        yield _make_rule_result("ca-at-rest", "ok", f"encrypted, {passphrases} passphrase slots")
    else:
        hint = Command("certmesh ca slot add passphrase")
        yield _make_rule_result(
            "ca-at-rest", "fail", "the CA key on this host has no passphrase slot", hint
        )
    kinds = ", ".join(inputs.unattended)
    if inputs.unattended and not inputs.policy.unattended:
        detail = (
            f"the policy requires manual unlocking, but this host unlocks automatically ({kinds})"
        )
        yield _make_rule_result(
            "unlock",
            "fail",
            detail,
            Sentence(
                t"{Command('certmesh ca slot list')}; {Command('certmesh ca slot remove ID')}"
            ),
        )
    elif not inputs.unattended and inputs.policy.unattended:
        yield _make_rule_result(
            "unlock", "ok", "manual, although the policy allows automatic unlocking"
        )
    else:
        yield _make_rule_result("unlock", "ok", f"automatic ({kinds})" if kinds else "manual")
    if inputs.locked:
        detail = "the CA key is locked on this host"
        yield _make_rule_result("unlocked", "warn", detail, Command("certmesh ca unlock"))


def _evaluate_availability_rules(
    inputs: ComplianceInputs, now: UnixSeconds
) -> Iterator[ComplianceRuleResult]:
    if inputs.ready:
        yield _make_rule_result("standby", "ok", f"ready: {_format_hosts(inputs.ready)}")
    elif inputs.standbys:
        detail = f"no standby is ready: {_format_hosts(inputs.standbys)}"
        yield _make_rule_result("standby", "fail", detail, Command("certmesh standby list"))
    else:
        detail = "no standby is configured"
        yield _make_rule_result(
            "standby", "fail", detail, Command("certmesh standby nominate HOST")
        )
    yield _evaluate_backup_rule(inputs, now)
    yield _evaluate_ca_outage_tolerance_rule(inputs.outage, now)


def _evaluate_ca_outage_tolerance_rule(
    outage: OutageToleranceView, now: UnixSeconds
) -> ComplianceRuleResult:
    requirement = f"the policy requires {_format_coarse_duration(outage.budget_s)}"
    if outage.survives_until is None:
        hint = outage.marked_advice or Command("certmesh status")
        return _make_rule_result("outage-budget", "warn", "no host has a certificate yet", hint)
    remaining = _format_coarse_duration(max(0, outage.survives_until - now))
    if not outage.met:
        weakest = outage.deployment or outage.weakest
        detail = f"without the CA, {weakest} stops working in {remaining}; {requirement}"
        return _make_rule_result("outage-budget", "fail", detail, outage.marked_advice)
    if outage.advice:
        detail = (
            f"{remaining} now, but renewals ensure only "
            f"{_format_coarse_duration(outage.planned_s)}; "
            f"{requirement}"
        )
        return _make_rule_result("outage-budget", "warn", detail, outage.marked_advice)
    return _make_rule_result("outage-budget", "ok", f"{remaining}; {requirement}")


def _evaluate_backup_rule(inputs: ComplianceInputs, now: UnixSeconds) -> ComplianceRuleResult:
    if inputs.last_backup_at is None:
        return _make_rule_result(
            "backup",
            "fail",
            "no backup can restore this mesh",
            Command("certmesh backup create"),
        )
    age_s = now - inputs.last_backup_at
    if age_s > BACKUP_AGE_S_MAX:
        detail = f"the newest backup is {_format_coarse_duration(age_s)} old"
        return _make_rule_result("backup", "fail", detail, Command("certmesh backup create"))
    return _make_rule_result(
        "backup", "ok", f"the newest backup is {_format_coarse_duration(max(0, age_s))} old"
    )


def _evaluate_member_certificate_rules(inputs: ComplianceInputs) -> Iterator[ComplianceRuleResult]:
    if inputs.expired:
        detail = f"expired: {_format_hosts(inputs.expired)}"
        yield _make_rule_result("certificates", "fail", detail, Command("certmesh host show HOST"))
    else:
        yield _make_rule_result("certificates", "ok", f"all {inputs.members} are valid")
    if inputs.outside:
        detail = f"hosts with names that the policy does not allow: {_format_hosts(inputs.outside)}"
        yield _make_rule_result("policy", "fail", detail, Command("certmesh ca policy show"))
    else:
        yield _make_rule_result("policy", "ok", "all hosts comply")


def _evaluate_audit_log_rules(inputs: ComplianceInputs) -> Iterator[ComplianceRuleResult]:
    if inputs.first_bad is not None:
        detail = f"the hash chain is broken at entry {inputs.first_bad}"
        yield _make_rule_result("audit", "fail", detail, Command("certmesh audit verify"))
    else:
        yield _make_rule_result("audit", "ok", f"{inputs.rows} entries, hash chain verified")
    if inputs.contradicted_by:
        detail = f"a different journal was recorded by {_format_hosts(inputs.contradicted_by)}"
        yield _make_rule_result("witnesses", "fail", detail, Command("certmesh audit verify"))
    elif inputs.witnesses:
        yield _make_rule_result(
            "witnesses",
            "ok",
            f"the journal is confirmed by {format_count(inputs.witnesses, 'host')}",
        )
    elif not inputs.is_primary:
        detail = "only the primary receives journal confirmations from hosts"
        yield _make_rule_result(
            "witnesses",
            "warn",
            detail,
            Sentence(t"run {Command('certmesh status --compliance', on='the primary')}"),
        )
    else:
        detail = "no host confirms the journal, so a rollback would go undetected"
        yield _make_rule_result("witnesses", "fail", detail, Command("certmesh invite create HOST"))


def _evaluate_clock_and_conflict_rules(inputs: ComplianceInputs) -> Iterator[ComplianceRuleResult]:
    """Check the clock offset, and whether any split-brain conflicts await operator review."""
    off_s = abs(inputs.clock_off_s)
    if off_s > inputs.clock_limit_s:
        hint = "synchronize this machine's clock (chrony, timesyncd)"
        yield _make_rule_result("clock", "fail", f"offset of {off_s} s from most hosts", hint)
    else:
        yield _make_rule_result("clock", "ok", f"offset of {off_s} s")
    if inputs.reviews:
        detail = f"{inputs.reviews} items need review"
        yield _make_rule_result("reviews", "fail", detail, Command("certmesh review list"))
    else:
        yield _make_rule_result("reviews", "ok", "none open")


def _evaluate_setting_required_by_profile(
    rule: str, *, required: bool, enabled: bool, on_text: str, off_text: str, hint: Wording
) -> ComplianceRuleResult:
    """Check a setting that the profile may require. A stricter setting also passes."""
    if required and not enabled:
        return _make_rule_result(rule, "fail", off_text, hint)
    return _make_rule_result(rule, "ok", on_text if enabled else off_text)


def _make_rule_result(
    rule: str, state: State, detail: str, hint: Wording = ""
) -> ComplianceRuleResult:
    return ComplianceRuleResult(rule, state, detail[:TEXT_LENGTH_MAX], **pack(hint=hint))


def _format_coarse_duration(seconds: int) -> str:
    if seconds >= 2 * DAY_S:
        return f"{seconds // DAY_S} days"
    return f"{seconds // 3600} h" if seconds >= 2 * 3600 else f"{seconds // 60} min"
