"""No sentence of the audit log shows a stored code."""

from typing import get_args

import pytest

from broker.common.display import audit_codes
from broker.common.display.audit_text import describe_audit_entry
from broker.common.errors import ErrorCode
from broker.server.cluster.audit.denied_requests import is_audited_request_type
from broker.server.cluster.replication.theft_reviews import Step
from broker.server.handlers import HANDLERS
from broker.server.rules.failover_election import election
from broker.wire.authority.key_slots import SlotKind
from broker.wire.cluster.audit import AuditLogEntry
from broker.wire.codec import encode_journal_record
from broker.wire.journal import facts
from broker.wire.journal.hash_chain import decode_record_fields_for_display
from broker.wire.journal.records import failover

ID = "cd" * 16
ACTIONS = {kind.__struct_config__.tag for kind in HANDLERS if is_audited_request_type(kind)}


def describe(record):
    fields = decode_record_fields_for_display(encode_journal_record(record))
    return describe_audit_entry(
        AuditLogEntry(1, 1, 0, "ann", record.__struct_config__.tag, fields, "ab")
    )


def test_every_error_code_is_put_into_words():
    for code in ErrorCode:
        for record in (
            facts.ActionRefused("certify-service", "", code.value),
            facts.ActionRefused("certify-service", "wiki", code.value),
            facts.JoinRefused("nas", "10.0.0.9", code.value),
            facts.PeerCertificateRejected("nas", "", code.value),
            facts.RequestForwarded("nas", "atlas", "certify-service", ID, code.value),
        ):
            text = describe(record)
            assert text.endswith(f": {audit_codes.ERRORS[code]}")
            assert not {"_", "-"} & set(text), text


def test_every_recorded_request_is_put_into_words():
    assert ACTIONS | {"ready", "bind-worker"} == set(audit_codes.ACTIONS)
    for action in ACTIONS:
        assert action not in describe(facts.ActionRefused(action, "nas", "conflict"))
        assert action not in describe(facts.RequestForwarded("nas", "atlas", action, ID))


@pytest.mark.parametrize(
    "cause",
    [
        election.CAUSE_OPERATOR,
        election.CAUSE_SILENCE,
        *(value for name, value in vars(failover).items() if name.endswith("_CAUSE")),
        "lease",
    ],
)
def test_every_cause_of_a_promotion_is_put_into_words(cause):
    assert ":" not in describe(facts.FailoverPromoted(ID, "nas", cause, ""))


def test_every_state_unlock_method_and_theft_step_is_put_into_words():
    for state in ("failed", "installed", "served", "stale", "unknown"):
        text = describe(facts.CertificateDeploymentReported(ID, "ab", state, ""))
        assert text.endswith(audit_codes.DEPLOYMENT_STATES[state])
    for kind in get_args(SlotKind):
        text = describe(facts.KeySlotAdded("nas", "ab", kind))
        assert text.endswith(audit_codes.UNLOCK_METHODS[kind])
    for step in Step:
        text = describe(facts.MergeConflict(ID, failover.THEFT_STEP_RULE, step.value, "", ""))
        assert text.endswith(audit_codes.THEFT_STEPS[step])


def test_codes_of_a_newer_release_stay_readable():
    assert "paint moon" in describe(facts.ActionRefused("paint-moon", "", "too_far"))
    assert "too far" in describe(facts.ActionRefused("paint-moon", "", "too_far"))
