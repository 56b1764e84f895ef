"""Each invariant check of the fault harness detects its violation in a handcrafted history."""

from dataclasses import replace

import pytest

from broker.common.errors import ErrorCode
from tests.system.faults.harness import invariants
from tests.system.faults.harness.client import is_final_rejection
from tests.system.faults.harness.http_probe import Outcome, classify_response
from tests.system.faults.harness.invariants import InvariantCheckInput
from tests.system.faults.harness.invariants import find_invariant_violations as violations
from tests.system.faults.harness.ledger_snapshot import LedgerSnapshot
from tests.system.faults.harness.request_attempt_log import (
    RequestAttempt,
    RequestAttemptLog,
    get_last_attempt_per_operation,
)
from workers.shared.httpserver.problem import PROBLEM_TYPE

JOINED = {"serial": "51", "leaf": "a1", "member": "m1", "key": "k1", "secret": "s1"}


def make_successful_attempt(op: str, kind: str, at_ms: int = 0, **facts: str) -> RequestAttempt:
    """Return a successful operation on host nas, answered by atlas at `at_ms`."""
    return RequestAttempt(op, kind, "nas", "atlas", at_ms, at_ms + 5, "done", facts=facts)


def copy_attempt_with_error(
    item: RequestAttempt, code: ErrorCode, outcome: Outcome = "refused"
) -> RequestAttempt:
    """Return a copy of `item` that failed with `code`."""
    return replace(item, outcome=outcome, code=code.value, facts=dict(item.facts))


INVITED = make_successful_attempt("o1", "invite", invite="i1")
JOIN = make_successful_attempt("o2", "join", 10, **JOINED)
RENEWAL = make_successful_attempt("o3", "renew", 20, serial="52", leaf="a2", key="k2", by="m1")
SNAPSHOT = LedgerSnapshot(
    "atlas",
    members={"m1": ("nas", "active")},
    certificates={"51": "m1", "52": "m1"},
    keys={("m1", "k1"): 1, ("m1", "k2"): 1},
    issued=("51", "52"),
    invites={"i1": ("nas", "used", "m1")},
    listed=frozenset(),
)
REVOKED_SNAPSHOT = replace(
    SNAPSHOT, members={"m1": ("nas", "revoked")}, listed=frozenset({"51", "52"})
)
REVOKED = make_successful_attempt("o4", "revoke", 30, member="m1", serials="51,52")
HISTORY = (INVITED, JOIN, RENEWAL)
REVOKED_HISTORY = (*HISTORY, REVOKED)


def find_invariant_violations(
    *items: RequestAttempt, snapshot: LedgerSnapshot = SNAPSHOT, single_term: bool = True
) -> list[str]:
    """Return the violations found by checking these operations against one ledger snapshot."""
    return violations(InvariantCheckInput(items, [snapshot], single_term))


def test_valid_history_has_no_violations() -> None:
    assert find_invariant_violations(*HISTORY) == []
    assert find_invariant_violations(*REVOKED_HISTORY, snapshot=REVOKED_SNAPSHOT) == []


@pytest.mark.parametrize(
    ("lost", "picture"),
    [
        ("certificate 52", replace(SNAPSHOT, certificates={"51": "m1"})),
        ("member m1", replace(SNAPSHOT, members={})),
        ("invite i1", replace(SNAPSHOT, invites={})),
    ],
)
def test_acknowledged_write_missing_from_ledger_is_detected(
    lost: str, picture: LedgerSnapshot
) -> None:
    """Acknowledged writes must be durable."""
    assert any(
        f"atlas lost {lost}" in line
        for line in find_invariant_violations(*HISTORY, snapshot=picture)
    )


def test_approval_request_missing_from_ledger_is_detected() -> None:
    """A ticket given to a client must refer to a stored request."""
    asked = make_successful_attempt("o9", "join", 40, approval="t1", key="k9", secret="s9")
    assert any(
        "atlas lost request t1" in line for line in find_invariant_violations(*HISTORY, asked)
    )


def test_duplicate_serial_is_detected() -> None:
    """The duplicate may be in two replies or in one journal."""
    other = make_successful_attempt("o5", "renew", 25, serial="52", leaf="a9", key="k5", by="m1")
    assert any(
        "serial 52 is 2 certificates" in line for line in find_invariant_violations(*HISTORY, other)
    )
    doubled = replace(SNAPSHOT, issued=("51", "52", "52"))
    assert any(
        "serial 52 was issued twice" in line
        for line in find_invariant_violations(*HISTORY, snapshot=doubled)
    )


def test_two_certificates_for_one_request_are_detected() -> None:
    """Double issuance shows as two certificates for one key, or as differing replies to retries."""
    twice = replace(SNAPSHOT, keys={("m1", "k2"): 2})
    assert any(
        "key k2 has two" in line for line in find_invariant_violations(*HISTORY, snapshot=twice)
    )
    again = replace(RENEWAL, facts={**RENEWAL.facts, "serial": "51", "leaf": "a1"})
    assert any("o3 was answered" in line for line in find_invariant_violations(*HISTORY, again))


def test_invite_created_twice_by_a_retry_is_detected() -> None:
    """A retry after a lost reply must not create a second invite."""
    doubled = replace(SNAPSHOT, invites={**SNAPSHOT.invites, "i2": ("nas", "open", "")})
    assert any(
        "2 invites for nas, 1 were" in line
        for line in find_invariant_violations(*HISTORY, snapshot=doubled)
    )


def test_two_members_with_one_name_or_invite_are_detected() -> None:
    """A name belongs to one member, and an invite admits one member."""
    members = {"m1": ("nas", "active"), "m2": ("nas", "active")}
    second = make_successful_attempt(
        "o6", "join", 15, **{**JOINED, "serial": "52", "leaf": "a2", "member": "m2"}
    )
    lines = find_invariant_violations(*HISTORY, second, snapshot=replace(SNAPSHOT, members=members))
    assert any("nas is 2 members" in line for line in lines)
    assert any("one invite (s1) let" in line for line in lines)


def test_lost_revocation_is_detected() -> None:
    """Both the ledger and the primary's CRL are checked."""
    assert any(
        "has nas active again" in line for line in find_invariant_violations(*REVOKED_HISTORY)
    )
    unlisted = replace(REVOKED_SNAPSHOT, listed=frozenset({"51"}))
    assert any(
        "does not list 52" in line
        for line in find_invariant_violations(*REVOKED_HISTORY, snapshot=unlisted)
    )


def test_stale_crl_on_standby_is_not_a_violation() -> None:
    """A standby fetches the CRL only periodically, so the harness does not check its copy.

    The harness tests directly that the standby rejects revoked members.
    """
    assert (
        find_invariant_violations(*REVOKED_HISTORY, snapshot=replace(REVOKED_SNAPSHOT, listed=None))
        == []
    )


@pytest.mark.parametrize("kind", ["renew", "heartbeat", "report"])
def test_serving_a_revoked_member_is_detected(kind: str) -> None:
    """A revocation applies on a node as soon as that node acknowledges it."""
    late = make_successful_attempt("o7", kind, 50, by="m1")
    assert any(
        "served a revoked member" in line
        for line in find_invariant_violations(*REVOKED_HISTORY, late, snapshot=REVOKED_SNAPSHOT)
    )


def test_request_concurrent_with_revocation_is_not_a_violation() -> None:
    meanwhile = make_successful_attempt("o7", "heartbeat", 33, by="m1")
    assert find_invariant_violations(*REVOKED_HISTORY, meanwhile, snapshot=REVOKED_SNAPSHOT) == []


def test_error_reply_without_error_code_is_detected() -> None:
    """HTML pages, bare status codes and internal errors are all violations."""
    untyped = copy_attempt_with_error(RENEWAL, ErrorCode.INTERNAL, "wrong")
    assert any(
        "every refusal is typed" in line for line in find_invariant_violations(*HISTORY, untyped)
    )


@pytest.mark.parametrize("code", [ErrorCode.UNAVAILABLE, ErrorCode.STORAGE])
def test_request_without_final_reply_is_detected(code: ErrorCode) -> None:
    never = copy_attempt_with_error(replace(RENEWAL, op="o8"), code)
    assert any("no answer to o8" in line for line in find_invariant_violations(*HISTORY, never))
    lost = replace(never, outcome="unknown", code="")
    assert any("no answer to o8" in line for line in find_invariant_violations(*HISTORY, lost))


def test_rejected_retry_of_successful_request_is_detected() -> None:
    """A retry after a lost reply is not a second use of the invite."""
    again = copy_attempt_with_error(JOIN, ErrorCode.INVITE_USED)
    assert any(
        "refused without cause" in line for line in find_invariant_violations(*HISTORY, again)
    )
    assert find_invariant_violations(*HISTORY, again, single_term=False) == [], (
        "a new primary may not know about the first attempt"
    )


def test_rejection_is_detected_even_if_concurrent_duplicate_succeeds() -> None:
    """Concurrent copies of a request must get the same reply, in any order."""
    duplicate = copy_attempt_with_error(JOIN, ErrorCode.INVITE_USED)
    assert any(
        "refused without cause" in line
        for line in find_invariant_violations(INVITED, duplicate, JOIN, RENEWAL)
    )


def test_rate_limited_retry_of_completed_renewal_is_detected() -> None:
    """The certificate is in the ledger, but the member would be unable to fetch it."""
    again = copy_attempt_with_error(RENEWAL, ErrorCode.RENEWAL_NOT_DUE)
    assert any(
        "refused without cause" in line for line in find_invariant_violations(INVITED, JOIN, again)
    )
    another = replace(again, op="o8", facts={**RENEWAL.facts, "key": "k9"})
    assert find_invariant_violations(*HISTORY, another) == []


def test_rejected_retry_check_ignores_requests_made_under_earlier_seeds() -> None:
    rejection = copy_attempt_with_error(JOIN, ErrorCode.INVITE_USED)
    before = InvariantCheckInput((*HISTORY, rejection), [SNAPSHOT], single_term=True, seed_start=4)
    assert violations(before) == []
    assert violations(replace(before, seed_start=0)) != []


def test_rejecting_second_use_of_invite_is_not_a_violation() -> None:
    rival = copy_attempt_with_error(replace(JOIN, op="o8"), ErrorCode.INVITE_USED)
    assert find_invariant_violations(*HISTORY, rival) == []


def test_throttling_is_a_violation_unless_the_source_failed_earlier() -> None:
    """After a failover, joins with unreplicated invites count as failed attempts."""
    held = copy_attempt_with_error(replace(JOIN, op="o8"), ErrorCode.THROTTLED)
    assert any(
        "refused without cause" in line for line in find_invariant_violations(*HISTORY, held)
    )
    failed = copy_attempt_with_error(replace(JOIN, op="o7"), ErrorCode.BAD_CREDENTIAL)
    excused = InvariantCheckInput(
        (*HISTORY, failed, held), [SNAPSHOT], single_term=True, seed_start=4
    )
    assert violations(excused) == []


def test_unrequested_revocation_is_detected() -> None:
    assert any(
        "nobody asked for it" in line
        for line in find_invariant_violations(*HISTORY, snapshot=REVOKED_SNAPSHOT)
    )


def test_certificate_issued_without_approval_is_detected() -> None:
    """Covers issuance with no operator decision and issuance after a denial."""
    silent = replace(SNAPSHOT, approvals={"t1": ("issued", "", "m1")})
    assert any(
        "nobody said yes" in line for line in find_invariant_violations(*HISTORY, snapshot=silent)
    )
    no = make_successful_attempt("o9", "deny", 40, approval="t1")
    against = replace(SNAPSHOT, approvals={"t1": ("issued", "drill", "m1")})
    assert any(
        "was denied, and is issued" in line
        for line in find_invariant_violations(*HISTORY, no, snapshot=against)
    )


def test_broken_hash_chain_and_table_that_differs_from_the_journal_are_detected() -> None:
    broken = replace(SNAPSHOT, broken="row 7: the row does not match its hash")
    assert any("row 7" in line for line in find_invariant_violations(*HISTORY, snapshot=broken))
    corrupt = replace(SNAPSHOT, differing=("members",))
    assert any(
        "members is not the fold" in line
        for line in find_invariant_violations(*HISTORY, snapshot=corrupt)
    )


PROBLEM = (
    b'{"type":"urn:x","title":"busy","status":429,"code":"busy","detail":"too many",'
    b'"hint":"","request_id":"","primary":null}'
)


@pytest.mark.parametrize(
    ("status", "media", "raw", "outcome"),
    [
        (200, "application/json", b"{}", "done"),
        (429, PROBLEM_TYPE, PROBLEM, "refused"),
        (503, PROBLEM_TYPE, PROBLEM, "wrong"),
        (429, "application/json", PROBLEM, "wrong"),
        (429, PROBLEM_TYPE, PROBLEM.replace(b"busy", b"tired"), "wrong"),
        (429, PROBLEM_TYPE, PROBLEM.replace(b'"too many"', b'""'), "wrong"),
        (500, PROBLEM_TYPE, PROBLEM.replace(b"429", b"500").replace(b"busy", b"internal"), "wrong"),
        (500, "text/html", b"<h1>oops</h1>", "wrong"),
        (302, "text/html", b"", "wrong"),
    ],
)
def test_http_response_is_classified_by_status_media_type_and_body(
    status: int, media: str, raw: bytes, outcome: str
) -> None:
    assert classify_response(status, media, raw)[0] == outcome


@pytest.mark.parametrize(
    ("code", "detail", "final"),
    [
        (ErrorCode.REVOKED, "nas was revoked", True),
        (ErrorCode.CONFLICT, "nas is already revoked", True),
        (ErrorCode.CONFLICT, "a request with the same ID is already in progress", False),
        (ErrorCode.STORAGE, "the disk is full", False),
    ],
)
def test_only_transient_errors_are_treated_as_retryable(
    code: ErrorCode, detail: str, *, final: bool
) -> None:
    assert is_final_rejection(replace(copy_attempt_with_error(JOIN, code), detail=detail)) is final


def test_every_check_function_is_registered() -> None:
    named = {
        name
        for name, thing in vars(invariants).items()
        if callable(thing) and getattr(thing, "__annotations__", {}).get("return") == list[str]
    }
    assert {check.__name__ for check in invariants.CHECKS} == named - {"find_invariant_violations"}


def test_final_outcome_of_operation_is_its_last_recorded_attempt() -> None:
    record = RequestAttemptLog()
    for item in (copy_attempt_with_error(JOIN, ErrorCode.BUSY), RENEWAL, JOIN):
        record.append(item)
    assert get_last_attempt_per_operation(record.all())["o2"].succeeded
    assert record.list_attempts_from_index(2) == (JOIN,)
