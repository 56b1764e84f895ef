"""`standby`, `review` and `peers`: output, waiting and confirmation."""

import json
import re
import shlex

import pytest
from msgspec.structs import replace

from broker.common.clock import wall_clock_s
from broker.common.display.health import list_role_problems
from broker.common.errors import (
    CALockedError,
    ForbiddenError,
    MeshError,
    NoMeshError,
    NotPrimaryError,
    StaleTermError,
    UnavailableError,
    WithheldError,
)
from broker.common.runtime.exit_codes import Exit
from broker.common.runtime.paths import Paths
from broker.common.units import UnixSeconds
from broker.wire.base import Ack
from broker.wire.certificates.deployments import HostReport
from broker.wire.cluster.backup_copies import BackupCopiesView, GetBackupCopies
from broker.wire.cluster.failover import (
    MergeConflictListView,
    PromotionAnswer,
    StandbyListView,
    StepDownAnswer,
)
from broker.wire.cluster.failover_probes import DiscoveredMDNSService, PeerProbeResult, PeersView
from broker.wire.cluster.signed_statements import KeyHolderRoleReport
from broker.wire.events import RosterSyncRequested
from broker.wire.ids import Role, Service
from broker.wire.journal.facts import MergeConflict
from broker.wire.monitoring.problems import HealthProblem, ProblemCode
from broker.wire.node import TakeoverOutlook
from tests.support.cli.cli_runner import Certmesh, run_cli_on_pseudo_terminal
from tests.support.cli.fake_console import FakeConsole
from tests.support.cli.real_console import running_console
from tests.support.cli.sample_views import (
    node,
    sample_conflict_review,
    sample_primary_entry,
    sample_standby_list,
    standby,
)
from tests.support.cli.sample_views import status as sample_status
from tests.support.mesh.in_process_broker import InProcessBroker
from tests.support.mesh.in_process_mesh import InProcessMesh

LIST = ("GET", "/v1/standbys")
STATUS = ("GET", "/v1/status?limit=1")
PROMOTE = ("POST", "/v1/standby/promote")
STEP_DOWN = ("POST", "/v1/standby/step-down")
NODE = ("GET", "/v1/node")

EXPECTED_OUTPUT = """\
primary    atlas   term 3   mode automatic
this host  atlas   serving

HOST   ROLE     STATE      LAG  TERM  HEARD
atlas  primary  primary    0    3     here
nas    standby  ready      0    3     5 min ago
pi     standby  locked     7    3     10 min ago
usb    member   nominated  -    -     -

warning   standby pi is locked: the CA key is locked
"""


def answer_list(console: FakeConsole, view: StandbyListView, *obstacles: HealthProblem) -> None:
    """Answer with this list, and with the problems that a broker finds in it."""
    powers = view.powers if view.host == view.primary else "full"
    problems = tuple(list_role_problems(view.lines, powers, view.silent_ms // 1000, 0))
    outlook = TakeoverOutlook("automatic", obstacles=obstacles)
    console.answer(*LIST, view)
    console.answer(*STATUS, sample_status(problems=problems, takeover=outlook))


def make_timestamp_minutes_ago(count: int) -> UnixSeconds:
    """Return a timestamp that the CLI displays as `count` minutes ago for the next 30 seconds."""
    return UnixSeconds(wall_clock_s() - count * 60 - 30)


def test_standby_list_shows_primary_then_standbys_in_failover_order(
    console: FakeConsole, certmesh: Certmesh
) -> None:
    nominated = standby("usb", "nominated", role="member", lag=None, term=0, last_heard_at=None)
    locked = standby(
        "pi",
        "locked",
        rank=1,
        lag=7,
        ca="locked",
        last_heard_at=make_timestamp_minutes_ago(10),
        reason="the CA key is locked",
    )
    ready = standby("nas", last_heard_at=make_timestamp_minutes_ago(5))
    answer_list(console, sample_standby_list(nominated, locked, ready, sample_primary_entry()))
    result = certmesh("standby", "list")
    assert result.out == EXPECTED_OUTPUT
    assert result.status == Exit.ATTENTION


def test_standby_list_exits_ok_when_healthy(real_mesh: InProcessMesh, certmesh: Certmesh) -> None:
    real_mesh.nominate_standby("nas")
    real_mesh.run(3_000)
    result = certmesh("standby", "list")
    assert (result.status, result.out.splitlines()[-1]) == (Exit.OK, "ok")


def test_standby_list_without_standby_suggests_nominate(
    real_mesh: InProcessMesh, certmesh: Certmesh
) -> None:
    result = certmesh("standby", "list")
    assert result.status == Exit.OK
    advice = result.out.partition("no standby: certmesh ")[2].splitlines()[0]
    assert certmesh(*shlex.split(advice.replace("HOST", "nas"))).status == Exit.OK
    real_mesh.run(5_000, until=lambda: real_mesh["nas"].role == "standby")


def test_standby_list_warns_about_silent_primary_and_blocked_takeover(
    console: FakeConsole, certmesh: Certmesh
) -> None:
    view = sample_standby_list(
        sample_primary_entry(last_heard_at=make_timestamp_minutes_ago(2)),
        standby("nas"),
        host="nas",
        phase="suspecting",
        silent_ms=72_000,
        withheld="lagging: row 40 of 41",
    )
    text = f"nas is blocked from taking over: {view.withheld}"
    answer_list(console, view, HealthProblem(ProblemCode.STANDBY_BLOCKED, text))
    result = certmesh("standby", "list")
    assert "this host  nas   suspecting" in result.out
    assert "warning   the primary has been offline for 72 s" in result.out
    assert "warning   nas is blocked from taking over: lagging: row 40 of 41" in result.out
    assert result.status == Exit.ATTENTION
    body = certmesh("standby", "list", "--json").body
    assert body["schema"] == "certmesh.standby-list/1"
    assert (body["silent_s"], body["withheld"]) == (72.0, "lagging: row 40 of 41")
    assert len(body["attention"]) == 2


def test_standby_list_makes_no_judgment_of_its_own(
    console: FakeConsole, certmesh: Certmesh
) -> None:
    console.answer(*LIST, sample_standby_list(silent_ms=72_000))
    assert "error" in certmesh("standby", "list").err
    console.answer(*STATUS, sample_status())
    assert certmesh("standby", "list").status == Exit.OK


def test_standby_list_shows_the_cause_of_an_unready_standby(
    console: FakeConsole, certmesh: Certmesh
) -> None:
    view = sample_standby_list(sample_primary_entry(), standby("nas", "away"))
    expired = tuple(HealthProblem(ProblemCode.MEMBER_EXPIRED, host, host) for host in ("nas", "pi"))
    console.answer(*LIST, view)
    # The broker lists the cause in place of the standby's own problem.
    console.answer(*STATUS, replace(sample_status(standbys=view.lines), problems=expired))
    assert certmesh("standby", "list", "--json").body["attention"] == ["nas"]


def test_standby_list_in_caretaker_mode_shows_restrictions_and_the_promote_command(
    console: FakeConsole, certmesh: Certmesh
) -> None:
    powers = "caretaker: the other key holder may still be running behind a network partition"
    answer_list(
        console, sample_standby_list(sample_primary_entry(), powers=powers, phase="caretaking")
    )
    result = certmesh("standby", "list")
    assert "enrollment, policy changes and role changes are refused" in result.out
    assert result.out.rstrip().partition("standby promote")[1]
    assert result.status == Exit.ATTENTION


@pytest.mark.parametrize(
    ("reason", "expected"),
    [
        ("", "standby pi is lagging"),
        ("lagging", "standby pi is lagging"),
        ("lagging: row 40 of 41", "standby pi is lagging: row 40 of 41"),
        ("row 40 of 41", "standby pi is lagging: row 40 of 41"),
    ],
)
def test_warning_about_lagging_standby_does_not_repeat_state_named_in_its_reason(
    reason: str, expected: str, console: FakeConsole, certmesh: Certmesh
) -> None:
    answer_list(
        console,
        sample_standby_list(sample_primary_entry(), standby("pi", "lagging", reason=reason)),
    )
    assert f"warning   {expected}\n" in certmesh("standby", "list").out


UNREACHABLE_STANDBY = standby(
    "nas",
    "unreachable",
    reason="unreachable at 10.77.0.12:7643: did not answer",
    hint="on nas, open the ports",
)


def test_standby_list_shows_address_and_hint_for_unreachable_standby(
    console: FakeConsole, certmesh: Certmesh
) -> None:
    answer_list(console, sample_standby_list(sample_primary_entry(), UNREACHABLE_STANDBY))
    result = certmesh("standby", "list")
    assert result.status == Exit.ATTENTION
    assert (
        f"warning   standby nas is {UNREACHABLE_STANDBY.reason}; {UNREACHABLE_STANDBY.hint}\n"
        in result.out
    )


def test_nominate_wait_for_unreachable_standby_times_out_with_hint(
    console: FakeConsole, certmesh: Certmesh
) -> None:
    console.answer("POST", "/v1/standbys/nas", Ack())
    console.answer(*LIST, sample_standby_list(sample_primary_entry(), UNREACHABLE_STANDBY))
    result = certmesh("standby", "nominate", "nas", "--wait", "100ms")
    assert result.status == Exit.WAITING
    assert result.out == f"nas is not ready yet: {UNREACHABLE_STANDBY.reason}\n"
    assert result.err.splitlines() == [
        f"nas  {UNREACHABLE_STANDBY.reason}",
        f"do: {UNREACHABLE_STANDBY.hint}",
    ]


def test_standby_list_counts_conflicts_awaiting_review(
    console: FakeConsole, certmesh: Certmesh
) -> None:
    answer_list(console, sample_standby_list(reviews=1))
    assert "1 item needs review: certmesh" in certmesh("standby", "list").out
    answer_list(console, sample_standby_list(reviews=2))
    result = certmesh("standby", "list")
    assert "2 items need review" in result.out
    assert result.status == Exit.ATTENTION


def test_nominate_without_wait_returns_immediately(
    real_mesh: InProcessMesh, certmesh: Certmesh
) -> None:
    real_mesh["nas"].down = True
    result = certmesh("standby", "nominate", "nas")
    assert result.status == Exit.OK
    assert "nas is nominated" in result.out


def test_nominate_mentions_acme_only_if_this_node_serves_it(
    console: FakeConsole, certmesh: Certmesh, paths: Paths
) -> None:
    console.answer("POST", "/v1/standbys/nas", Ack())
    assert certmesh("standby", "nominate", "nas").err == ""
    text = paths.settings.read_text()
    paths.settings.write_text(text.replace("[listen]\n", '[listen]\nacme = "127.0.0.1:7646"\n'))
    result = certmesh("standby", "nominate", "nas")
    assert (result.status, "config share" in result.err) == (Exit.OK, True)


@pytest.mark.long
@pytest.mark.parametrize(
    ("options", "notes"),
    [([], []), (["-v"], ["nas  nominated", "nas  lagging: row 1 of 401", "nas  ready"])],
)
def test_nominate_wait_reports_normal_progress_only_if_verbose(
    console: FakeConsole, certmesh: Certmesh, options: list[str], notes: list[str]
) -> None:
    console.answer("POST", "/v1/standbys/nas", Ack())
    nominated = standby("nas", "nominated", role="member", lag=None)
    lagging = standby("nas", "lagging", lag=400, reason="row 1 of 401")
    console.set_reply_sequence(
        *LIST,
        sample_standby_list(sample_primary_entry()),
        sample_standby_list(sample_primary_entry(), nominated),
        sample_standby_list(sample_primary_entry(), nominated),
        sample_standby_list(sample_primary_entry(), lagging),
        sample_standby_list(sample_primary_entry(), standby("nas")),
    )
    result = certmesh("standby", "nominate", "nas", "--wait", "20s", *options)
    assert result.status == Exit.OK
    assert result.err.splitlines() == notes
    assert result.out.startswith("nas is ready after ")


@pytest.mark.long
def test_nominate_wait_timeout_exits_with_waiting_status(
    console: FakeConsole, certmesh: Certmesh
) -> None:
    console.answer("POST", "/v1/standbys/nas", Ack())
    console.answer(
        *LIST,
        sample_standby_list(
            sample_primary_entry(), standby("nas", "locked", reason="no credential")
        ),
    )
    result = certmesh("standby", "nominate", "nas", "--wait", "100ms")
    assert result.status == Exit.WAITING
    assert re.search(r"^nas .*locked: no credential", result.out, re.MULTILINE)
    body = certmesh("standby", "nominate", "nas", "--wait", "100ms", "--json").body
    assert (body["ready"], body["state"]) == (False, "locked")


def test_nominate_wait_fails_when_nomination_is_withdrawn(
    console: FakeConsole, certmesh: Certmesh
) -> None:
    console.answer("POST", "/v1/standbys/nas", Ack())
    console.set_reply_sequence(
        *LIST,
        sample_standby_list(sample_primary_entry(), standby("nas", "nominated")),
        sample_standby_list(sample_primary_entry()),
    )
    result = certmesh("standby", "nominate", "nas", "--wait", "10m")
    assert result.status == Exit.CONFLICT
    assert "no longer a standby candidate" in result.err


def test_nominate_wait_retries_when_broker_is_temporarily_unavailable(
    console: FakeConsole, certmesh: Certmesh
) -> None:
    console.answer("POST", "/v1/standbys/nas", Ack())
    console.set_error_reply(*LIST, UnavailableError("the broker is starting"), 503)
    busy = console.answers[LIST]
    console.set_reply_sequence(*LIST, sample_standby_list(sample_primary_entry(), standby("nas")))
    console.turns[LIST].insert(0, busy)
    assert certmesh("standby", "nominate", "nas", "--wait", "10s").status == Exit.OK


def test_standby_remove_requires_yes_and_warns_about_key_copy(
    real_mesh: InProcessMesh, certmesh: Certmesh
) -> None:
    real_mesh.nominate_standby("nas")
    assert certmesh("standby", "remove", "nas").status == Exit.USAGE
    assert certmesh("standby", "remove", "nas", "--json").status == Exit.USAGE
    result = certmesh("standby", "remove", "nas", "--yes")
    assert (result.status, result.out) == (Exit.OK, "nas is no longer a standby\n")
    assert "may still have a copy" in result.err
    real_mesh.run(10_000, until=lambda: real_mesh["nas"].role == "member")


@pytest.mark.parametrize(
    ("mode", "often_off", "advice"),
    [("off", False, "auto"), ("auto", True, "nas"), ("auto", False, "")],
)
def test_remove_warns_before_it_ends_the_last_copy(
    real_mesh: InProcessMesh,
    certmesh: Certmesh,
    monkeypatch: pytest.MonkeyPatch,
    *,
    mode: str,
    often_off: bool,
    advice: str,
) -> None:
    deployments = type(real_mesh["atlas"].broker.subsystems.node.deployments)
    monkeypatch.setattr(deployments, "get_host", lambda *_: HostReport(often_off=often_off))
    real_mesh.nominate_standby("nas")
    assert certmesh("backup", "copies", mode, "--yes").status == Exit.OK
    unasked = certmesh("standby", "remove", "nas")
    assert (f"backup copies {advice}" in unasked.err) == bool(advice)
    removed = certmesh("standby", "remove", "nas", "--yes", "--json").body
    assert ("backup.last_copy" in [one["code"] for one in removed.get("problems", ())]) == bool(
        advice
    )
    real_mesh.run(10_000, until=lambda: real_mesh["nas"].role == "member")
    if advice:
        assert certmesh("backup", "copies", advice, "--yes").status == Exit.OK
    real_mesh.run(4_000)
    copies = real_mesh["atlas"].ask(Service.CONSOLE, GetBackupCopies(), BackupCopiesView).copies
    assert [holder.host for holder in copies.holders if holder.is_keeper] == ["nas"]


@pytest.mark.parametrize(
    "args", [("remove", "nas"), ("step-down",), ("promote", "--force")], ids=lambda args: args[0]
)
def test_role_change_prompt_defaults_to_no(
    args: tuple[str, ...], console: FakeConsole, member_home: Paths
) -> None:
    status, shown = run_cli_on_pseudo_terminal(
        ("--home", str(member_home.home), "standby", *args), b"\n"
    )
    assert status == Exit.FAILED
    assert b"nothing was changed" in shown
    assert {request.method for request in console.asked} <= {"GET"}


def test_forced_promote_dry_run_needs_no_confirmation(
    console: FakeConsole, certmesh: Certmesh
) -> None:
    would = PromotionAnswer(outcome="would", term=4, detail="atlas silent for 31 s")
    console.answer(*PROMOTE, would)
    result = certmesh("standby", "promote", "--dry-run", "--force")
    assert result.out == "would become primary, term 4: atlas silent for 31 s\n"
    assert result.status == Exit.OK
    assert json.loads(console.asked[-1].body) == {"force": True, "dry_run": True}
    assert len(console.asked) == 1


@pytest.mark.long
def test_promote_waits_until_node_is_serving_as_primary(
    console: FakeConsole, certmesh: Certmesh
) -> None:
    console.answer(*PROMOTE, PromotionAnswer(outcome="asked", term=3, detail="atlas hands over"))
    following = node(role="standby", host="nas", phase="following")
    pending = node(host="nas", phase="pending", term=4)
    serving = node(host="nas", phase="serving", term=4)
    console.set_reply_sequence(*NODE, following, pending, serving)
    result = certmesh("standby", "promote")
    assert result.status == Exit.OK
    assert result.err == "atlas hands over\n"
    assert result.out.startswith("nas is primary, term 4, after 0.")
    assert json.loads(console.asked[0].body) == {"force": False, "dry_run": False}
    assert len([asked for asked in console.asked if asked.path == NODE[1]]) == 3


@pytest.mark.long
def test_blocked_promote_exits_with_waiting_status_and_reason(
    console: FakeConsole, certmesh: Certmesh
) -> None:
    console.answer(*PROMOTE, PromotionAnswer(outcome="asked", term=3))
    console.answer(*NODE, node(role="standby", host="nas"))
    console.answer(*LIST, sample_standby_list(withheld="locked"))
    result = certmesh("standby", "promote", "--wait", "100ms")
    assert (result.status, result.out) == (Exit.WAITING, "not the primary yet: locked\n")
    body = certmesh("standby", "promote", "--wait", "100ms", "--json").body
    assert (body["primary"], body["withheld"]) == (False, "locked")


@pytest.mark.parametrize(
    ("outcome", "expected"),
    [
        ("confirmed", "confirmed as unrestricted primary, term 4\n"),
        ("asked", "the primary was asked"),
    ],
)
def test_promote_with_zero_wait_does_not_poll(
    outcome: str, expected: str, console: FakeConsole, certmesh: Certmesh
) -> None:
    console.answer(*PROMOTE, PromotionAnswer(outcome=outcome, term=4))
    assert certmesh("standby", "promote", "--wait", "0s").out.startswith(expected)
    assert len(console.asked) == 1


@pytest.mark.parametrize(
    ("error", "status"),
    [
        (WithheldError("lagging: row 40 of 41", hint="--force"), Exit.CONFLICT),
        (NotPrimaryError("atlas leads"), Exit.CONFLICT),
        (StaleTermError("term 3 is over"), Exit.CONFLICT),
        (CALockedError("the key is locked", hint="certmesh ca unlock"), Exit.LOCKED),
        (NoMeshError("no mesh here"), Exit.NO_MESH),
        (ForbiddenError("this node holds no key"), Exit.REFUSED),
    ],
    ids=lambda value: getattr(value, "code", value),
)
def test_rejected_role_change_exit_status_depends_on_error_code(
    error: MeshError, status: Exit, console: FakeConsole, certmesh: Certmesh
) -> None:
    console.set_error_reply(*PROMOTE, error)
    console.set_error_reply(*STEP_DOWN, error)
    console.set_error_reply("POST", "/v1/standbys/nas", error)
    for args in (("promote",), ("step-down", "--yes"), ("nominate", "nas")):
        result = certmesh("standby", *args)
        assert result.status == status
        assert error.detail in result.err


@pytest.mark.long
def test_step_down_waits_until_node_follows_successor(
    console: FakeConsole, certmesh: Certmesh
) -> None:
    console.answer(*STEP_DOWN, StepDownAnswer(successor="nas", term=3))
    still = node(led_by="nas")
    no_primary = node(role="standby")
    remembered = node(role="standby", led_by="nas", term=3)
    done = node(role="standby", led_by="nas", term=4)
    console.set_reply_sequence(*NODE, still, no_primary, remembered, done)
    result = certmesh("standby", "step-down", "--to", "nas", "--yes")
    assert result.status == Exit.OK
    assert result.out.startswith("nas is primary, term 4, after 0.")
    assert json.loads(console.asked[0].body) == {"successor": "nas"}
    assert len(console.asked) == 5


def test_step_down_exits_with_waiting_status_when_successor_does_not_take_over(
    console: FakeConsole, certmesh: Certmesh
) -> None:
    console.answer(*STEP_DOWN, StepDownAnswer(successor="nas", term=3))
    console.answer(*NODE, node(role="standby"))
    result = certmesh("standby", "step-down", "--yes", "--wait", "100ms")
    assert result.status == Exit.WAITING
    assert "nas has not taken over yet" in result.out
    without = certmesh("standby", "step-down", "--yes", "--wait", "0s")
    assert (without.status, without.out) == (Exit.OK, "nas was asked to take over\n")


def test_standby_sync_starts_synchronization(real_mesh: InProcessMesh, certmesh: Certmesh) -> None:
    real_mesh.nominate_standby("nas")
    broker = real_mesh["nas"].broker
    broker.events.clear()
    words = ("--home", str(broker.paths.home), "standby", "sync")
    with running_console(broker):
        assert certmesh(*words).out == "synchronization started\n"
        assert any(isinstance(event, RosterSyncRequested) for event in broker.events)
        assert certmesh(*words, "--json").body["schema"] == "certmesh.standby-sync/1"


def test_review_commands_list_show_and_close_conflict_by_id_prefix(
    console: FakeConsole, certmesh: Certmesh
) -> None:
    lines = (sample_conflict_review(), sample_conflict_review("b1b2c3d4e5f6a7b8", "old"))
    console.answer("GET", "/v1/reviews", MergeConflictListView(reviews=lines, total=2))
    console.answer("POST", "/v1/reviews/a1b2c3d4e5f6a7b8/close", Ack())
    out = certmesh("review", "list").out.splitlines()
    assert out[0].startswith("a1b2c3d4e5f6  hostname pi, ")
    assert out[1].startswith(
        "  two hosts joined as pi: 192.0.2.7 was kept and 192.0.2.8 was revoked"
    )
    assert out[2].endswith(" invite create pi-2")
    shown = certmesh("review", "show", "a1b2").out
    assert "pi at 192.0.2.8 (by nas, 2026-11-23T12:30:00Z)" in shown
    assert "review close a1b2c3d4e5f6" in shown
    review_json = certmesh("review", "show", "a1b2", "--json").body
    assert (review_json["schema"], review_json["lost_side"]["addresses"]) == (
        "certmesh.review-show/1",
        ["192.0.2.8"],
    )
    result = certmesh("review", "close", "a1b2")
    assert (result.status, result.out) == (Exit.OK, "review a1b2c3d4e5f6 closed\n")
    # The fake console has no such route.
    assert certmesh("review", "close", "old").status == Exit.FAILED
    assert certmesh("review", "close", "nobody").status == Exit.FAILED
    body = certmesh("review", "list", "--json").body
    assert (body["schema"], body["reviews"][0]["at"]) == (
        "certmesh.review-list/1",
        "2026-11-23T13:20:00Z",
    )


def test_review_list_without_conflicts_prints_message(
    real_broker: InProcessBroker, certmesh: Certmesh
) -> None:
    batch = real_broker.dispatcher.start_request_batch()
    batch.append(MergeConflict("a1b2c3d4e5f6a7b8", "guest", "tv", "", ""), "test")
    real_broker.dispatcher.finish(batch, [])
    assert certmesh("review", "list").out.startswith("a1b2c3d4e5f6")
    assert certmesh("review", "close", "a1b2").status == Exit.OK
    assert certmesh("review", "list").out == "nothing to review\n"


def make_role_report(host: str, role: Role, **changed: object) -> KeyHolderRoleReport:
    """Build a key holder's report of its role, term and journal position."""
    fields: dict[str, object] = {
        "host": host,
        "role": role,
        "serving": role == "primary",
        "term": 3,
        "highest_term": 3,
        "version_term": 3,
        "sequence": 41,
        "hash": "ab",
        "promotable": role == "standby",
    }
    return KeyHolderRoleReport(**(fields | changed))  # type: ignore[arg-type]  # a sample with changes


def test_peers_command_lists_each_nodes_role_and_marks_mdns_records_unverified(
    console: FakeConsole, certmesh: Certmesh
) -> None:
    seen = (
        PeerProbeResult("atlas", "192.0.2.1", make_role_report("atlas", "primary")),
        PeerProbeResult("nas", "192.0.2.2", make_role_report("nas", "standby")),
        PeerProbeResult(
            "pi", "192.0.2.3", make_role_report("pi", "standby", promotable=False, reason="locked")
        ),
        PeerProbeResult("old", "192.0.2.4", make_role_report("old", "primary", serving=False)),
        PeerProbeResult("usb", "", None, "connection refused"),
    )
    hint = DiscoveredMDNSService("certmesh-ca-evil", ("192.0.2.66",), 7643, "primary", "9f3a", "99")
    console.answer("GET", "/v1/peers", PeersView(sightings=seen, hints=(hint,)))
    result = certmesh("peers")
    lines = [line.split() for line in result.out.splitlines()]
    assert lines[1] == ["atlas", "192.0.2.1", "primary", "serving", "3", "41"]
    assert lines[2] == ["nas", "192.0.2.2", "standby", "ready", "3", "41"]
    assert lines[3] == ["pi", "192.0.2.3", "standby", "locked", "3", "41"]
    assert lines[4] == ["old", "192.0.2.4", "primary", "pending", "3", "41"]
    assert lines[5] == ["usb", "-", "-", "connection", "refused", "-", "-"]
    assert result.out.index("not verified") < result.out.index("certmesh-ca-evil")
    assert certmesh("peers", "--json").body["sightings"][0]["claim"]["serving"] is True


@pytest.mark.usefixtures("real_broker")
def test_peers_command_prints_message_if_no_peer_has_been_probed(certmesh: Certmesh) -> None:
    assert certmesh("peers").out == "no other CA hosts have been probed\n"


@pytest.mark.long
def test_step_down_and_promote_move_the_primary_role_there_and_back(
    real_mesh: InProcessMesh, certmesh: Certmesh
) -> None:
    assert certmesh("standby", "nominate", "nas", "--wait", "1m").status == Exit.OK
    real_mesh.run(3_000)
    assert certmesh("standby", "step-down", "--to", "nas", "--yes").status == Exit.OK
    real_mesh.run(10_000)
    assert real_mesh.primary().host == "nas"
    assert certmesh("standby", "promote").status == Exit.OK
    assert real_mesh.primary().host == "atlas"
