"""Tests for the console's Unix socket API: access control, broker routes and local routes."""

import hashlib
import json
import shutil
import signal
import socket
import stat
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

from broker.common.clock import wall_clock_s
from broker.common.errors import BadPassphraseError, NotPrimaryError, WithheldError
from broker.common.runtime.exit_codes import Exit
from broker.common.runtime.paths import Paths
from broker.common.settings.sections import ListenSettings, Settings
from broker.common.units import UnixSeconds
from broker.wire.authority.ca import CAInfoView, LockAuthority, UnlockAuthority
from broker.wire.base import Ack
from broker.wire.cluster.failover import (
    CloseMergeConflictReview,
    ListMergeConflictReviews,
    ListStandbys,
    MergeConflictListView,
    NominateStandby,
    PromoteNode,
    PromotionAnswer,
    RecordDrillResult,
    RemoveStandby,
    StandbyListView,
    StepDown,
    StepDownAnswer,
    TriggerRosterSync,
)
from broker.wire.hosts.approval import ApprovalView, DecideApproval, JoinApprovalRequest
from broker.wire.hosts.enrollment import (
    CreateInvite,
    EnrollmentView,
    RevokeInvite,
    SetTOTPEnrollmentOpen,
)
from broker.wire.hosts.invite import decode_invite
from broker.wire.hosts.roster import ListMembers, MembersView, RevocationAnswer, RevokeMember
from broker.wire.ids import Service
from broker.wire.node import GetNode, GetStatus, MemberListEntry, StatusView
from broker.wire.processes.liveness import Goodbye
from tests.support.polling import PATIENCE_MS, PATIENCE_S, eventually
from tests.support.stub_broker import StubBroker, make_unenrolled_node_view
from tests.support.workers.server_harness import (
    EventLoopThread,
    WorkerStatusRecorder,
    open_unix_socket_http_client,
)
from tests.support.workers.tls_server_test_ca import (
    ENDPOINT,
    TLSServerTestCA,
    install_live_certificate,
)
from tests.workers.console.console_harness import (
    ConsoleHarness,
    expected_operator_name,
    make_invite_view,
)
from workers.console.api_rules import ROOT_UID, require_node_user_or_root
from workers.console.routes import BROKER_ROUTES
from workers.console.service import ConsoleService
from workers.shared.httpserver.connection import ConnectionOrigin
from workers.shared.httpserver.limits import HTTPServerLimits

ROOT = Path(__file__).parents[3]
PASSPHRASE = "correct horse battery staple"


APPROVAL = JoinApprovalRequest(
    approval_id="ab",
    host="pi",
    sans=(),
    source="192.0.2.1",
    method="totp",
    key_fingerprint="aa",
    words=(),
    requested_at=1,  # type: ignore[arg-type]  # a plain number
    expires_at=2,  # type: ignore[arg-type]  # a plain number
    state="approved",
    operator="root",
)


def make_unlocked_ca_info_view(_request: UnlockAuthority) -> CAInfoView:
    """Return an `CAInfoView` that reports an unlocked CA key."""
    return CAInfoView(
        state="unlocked",
        mesh_name="lab",
        domain="lab.internal",
        pin="bb",
        term=1,
        root_pem="",
        issuing_pem="",
        root_not_after=0,  # type: ignore[arg-type]  # a plain number
        issuing_not_after=0,  # type: ignore[arg-type]  # a plain number
        permitted_names=(),
        permitted_networks=(),
        slots=(),
    )


@pytest.fixture
def console_harness(paths: Paths, settings: Settings) -> Iterator[ConsoleHarness]:
    with StubBroker(paths) as broker, EventLoopThread(paths, Service.CONSOLE) as house:
        yield ConsoleHarness(paths, settings, house, broker)


def test_api_socket_has_mode_0600(console_harness: ConsoleHarness) -> None:
    assert stat.S_IMODE(console_harness.paths.api_socket.stat().st_mode) == 0o600


def test_other_unix_user_gets_403_on_every_request(paths: Paths, settings: Settings) -> None:
    """The peer's uid is checked regardless of the socket's file mode."""
    other_user = ConnectionOrigin(source="uid:4711", uid=4711)
    with StubBroker(paths) as broker, EventLoopThread(paths, Service.CONSOLE) as house:
        console = house.create_listeners(
            lambda asker: ConsoleService(
                settings, paths, asker, HTTPServerLimits(), lambda _peer: other_user
            )
        )
        house.open_or_reload_listeners(console)
        with open_unix_socket_http_client(paths.api_socket) as client:
            for method, path in (("GET", "/v1/node"), ("POST", "/v1/ca/lock"), ("GET", "/nope")):
                response = client.ask(method, path)
                assert (response.status, response.json["code"]) == (403, "forbidden")
        assert not broker.received_requests(GetNode)
        assert not broker.received_requests(LockAuthority)


@pytest.mark.parametrize("uid", [None, 1, 4711, 65534])
def test_require_local_user_accepts_only_node_user_and_root(uid: int | None) -> None:
    with pytest.raises(Exception, match="user and root"):
        require_node_user_or_root(uid, own_uid=1000)
    assert require_node_user_or_root(1000, own_uid=1000) == 1000
    assert require_node_user_or_root(ROOT_UID, own_uid=1000) == ROOT_UID


def test_operator_name_comes_from_peer_uid_not_from_header_or_body(
    console_harness: ConsoleHarness,
) -> None:
    console_harness.broker.answers[DecideApproval] = lambda _request: ApprovalView(APPROVAL)
    with open_unix_socket_http_client(console_harness.paths.api_socket) as client:
        body = {"reason": "knows the words", "operator": "mallory"}
        response = client.ask("POST", "/v1/approvals/ab/approve", body, {"X-User": "mallory"})
        assert response.json["approval"]["operator"] == "root"
        assert client.ask("POST", "/v1/approvals/ab/deny").status == 200
    yes, no = console_harness.broker.received_requests(DecideApproval)
    assert yes.operator == no.operator == expected_operator_name()
    assert (yes.approve, yes.reason, no.approve) == (True, "knows the words", False)


def test_create_invite_sends_only_the_secret_hash_to_the_broker(
    console_harness: ConsoleHarness,
) -> None:
    console_harness.broker.answers[CreateInvite] = make_invite_view
    with open_unix_socket_http_client(console_harness.paths.api_socket) as client:
        response = client.ask("POST", "/v1/invites", {"host": "pi", "sans": ["pi.home.arpa"]})
        other = client.ask("POST", "/v1/invites", {"host": "pi", "ttl_s": 60})
    assert response.status == 201
    ticket = decode_invite(response.json["invite"])
    first, second = console_harness.broker.received_requests(CreateInvite)
    assert first.secret_hash == hashlib.sha256(ticket.secret.encode()).hexdigest()
    assert ticket.secret != decode_invite(other.json["invite"]).secret
    assert len(ticket.secret) >= 43
    assert all(ticket.secret not in repr(call) for call in console_harness.broker.calls)
    assert (ticket.addresses, ticket.enroll_port) == (("127.0.0.1",), 7642)
    assert (ticket.pin, ticket.host, ticket.sans) == ("bb", "pi", ("pi.home.arpa",))
    assert ticket.server_name == ENDPOINT.server_name
    assert (first.ttl_s, second.ttl_s) == (3600, 60)


def test_unlock_with_wrong_passphrase_returns_403_without_echoing_it(
    console_harness: ConsoleHarness,
) -> None:

    def raise_bad_passphrase(_request: UnlockAuthority) -> None:
        raise BadPassphraseError("no slot opens with this passphrase")

    console_harness.broker.answers[UnlockAuthority] = raise_bad_passphrase
    with open_unix_socket_http_client(console_harness.paths.api_socket) as client:
        response = client.ask("POST", "/v1/ca/unlock", {"passphrase": PASSPHRASE})
        empty = client.ask("POST", "/v1/ca/unlock", {})
    assert (response.status, response.json["code"]) == (403, "bad_passphrase")
    assert PASSPHRASE.encode() not in response.body
    assert (empty.status, "passphrase" in empty.json["detail"]) == (400, True)
    assert (
        console_harness.broker.received_requests(UnlockAuthority)[0].passphrase
        == PASSPHRASE.encode()
    )


def test_path_query_and_body_parameters_become_broker_request_fields(
    console_harness: ConsoleHarness,
) -> None:
    empty = MembersView(members=(), total=0)
    console_harness.broker.answers[ListMembers] = lambda _request: empty
    console_harness.broker.answers[RevokeInvite] = lambda _request: Ack()
    console_harness.broker.answers[SetTOTPEnrollmentOpen] = lambda r: EnrollmentView(
        open=r.open, approval=True
    )
    console_harness.broker.answers[RevokeMember] = lambda r: RevocationAnswer(
        host=r.host, member_id="a", serials=(), sequence=1, enforced_by=0, members=1
    )
    with open_unix_socket_http_client(console_harness.paths.api_socket) as client:
        assert client.ask("GET", "/v1/members?after=nas&limit=2").json["total"] == 0
        url = "/v1/members?order=expiry&expiring_s=60&state=stale&limit=2"
        assert client.ask("GET", url).status == 200
        for wrong in (
            "order=serial",
            "expiring_s=-1",
            "expiring_s=1e9",
            "expiring_s=9999999999999999",
        ):
            assert client.ask("GET", f"/v1/members?{wrong}").status == 400
        assert client.ask("DELETE", "/v1/invites/beef").status == 200
        assert client.ask("PUT", "/v1/enrollment", {"open": True}).json["open"] is True
        body = {"reason": "lost", "dry_run": True}
        assert client.ask("POST", "/v1/members/nas.home.arpa/revoke", body).status == 200
        assert client.ask("PUT", "/v1/enrollment", {"open": "yes"}).status == 400
    plain, filtered = console_harness.broker.received_requests(ListMembers)
    assert plain == ListMembers(after="nas", limit=2)
    assert filtered == ListMembers(limit=2, order="expiry", expiring_s=60, state="stale")
    assert console_harness.broker.received_requests(RevokeInvite)[0].invite_id == "beef"
    revoked = console_harness.broker.received_requests(RevokeMember)[0]
    assert (revoked.host, revoked.reason, revoked.dry_run) == ("nas.home.arpa", "lost", True)


STANDBYS = StandbyListView(
    host="atlas",
    phase="serving",
    mode="automatic",
    term=3,
    primary="atlas",
    lines=(),
    powers="full",
    silent_ms=400,
)


def stub_failover_replies(broker: StubBroker) -> None:
    """Register a stub reply for every failover request."""
    broker.answers[ListStandbys] = lambda _request: STANDBYS
    broker.answers[NominateStandby] = lambda _request: Ack()
    broker.answers[RemoveStandby] = lambda _request: Ack()
    broker.answers[PromoteNode] = lambda _request: PromotionAnswer("promoted", 4, "silent")
    broker.answers[StepDown] = lambda _request: StepDownAnswer("nas", 3)
    broker.answers[TriggerRosterSync] = lambda _request: Ack()
    broker.answers[ListMergeConflictReviews] = lambda _request: MergeConflictListView(
        reviews=(), total=0
    )
    broker.answers[CloseMergeConflictReview] = lambda _request: Ack()
    broker.answers[RecordDrillResult] = lambda _request: Ack()


def test_failover_routes_forward_their_requests_to_the_broker(
    console_harness: ConsoleHarness,
) -> None:
    stub_failover_replies(console_harness.broker)
    with open_unix_socket_http_client(console_harness.paths.api_socket) as client:
        assert client.ask("GET", "/v1/standbys").json["silent_ms"] == 400
        assert client.ask("POST", "/v1/standbys/nas.home.arpa").status == 200
        assert client.ask("DELETE", "/v1/standbys/nas").status == 200
        body = {"force": True, "dry_run": True, "operator": "mallory"}
        response = client.ask("POST", "/v1/standby/promote", body)
        assert (response.json["outcome"], response.json["term"]) == ("promoted", 4)
        response = client.ask("POST", "/v1/standby/step-down", {"successor": "nas"})
        assert response.json["successor"] == "nas"
        assert client.ask("POST", "/v1/standby/sync").status == 200
        assert client.ask("GET", "/v1/reviews?limit=7").json["total"] == 0
        assert client.ask("POST", "/v1/reviews/beef/close").status == 200
        drilled = {"drill": "restore", "verdict": "warn", "said": "it can be brought back"}
        assert client.ask("POST", "/v1/drills", drilled).status == 200
        assert client.ask("POST", "/v1/drills", drilled | {"drill": "fire"}).status == 400
    name = expected_operator_name()
    seen = console_harness.broker.received_requests
    assert seen(NominateStandby) == [NominateStandby("nas.home.arpa", name)]
    assert seen(RemoveStandby) == [RemoveStandby("nas", name)]
    assert seen(PromoteNode) == [PromoteNode(name, force=True, dry_run=True)]
    assert seen(StepDown) == [StepDown(name, successor="nas")]
    assert seen(TriggerRosterSync) == [TriggerRosterSync(name)]
    assert seen(ListMergeConflictReviews) == [ListMergeConflictReviews(limit=7)]
    assert seen(CloseMergeConflictReview) == [CloseMergeConflictReview("beef", name)]
    assert seen(RecordDrillResult) == [
        RecordDrillResult("restore", "warn", "it can be brought back", name)
    ]


def test_promote_and_step_down_use_defaults_without_a_request_body(
    console_harness: ConsoleHarness,
) -> None:
    stub_failover_replies(console_harness.broker)
    with open_unix_socket_http_client(console_harness.paths.api_socket) as client:
        assert client.ask("POST", "/v1/standby/promote").status == 200
        assert client.ask("POST", "/v1/standby/step-down").status == 200
        assert client.ask("POST", "/v1/standby/promote", {"force": "yes"}).status == 400
    (promotion,) = console_harness.broker.received_requests(PromoteNode)
    assert (promotion.force, promotion.dry_run) == (False, False)
    (step_down,) = console_harness.broker.received_requests(StepDown)
    assert step_down.successor == ""


def test_invalid_id_or_host_in_path_returns_400_without_calling_the_broker(
    console_harness: ConsoleHarness,
) -> None:
    stub_failover_replies(console_harness.broker)
    with open_unix_socket_http_client(console_harness.paths.api_socket) as client:
        assert client.ask("POST", "/v1/reviews/..%2F..%2Fetc/close").status == 400
        assert client.ask("POST", f"/v1/standbys/{'a' * 254}").status == 400
    assert not console_harness.broker.received_requests(CloseMergeConflictReview)
    assert not console_harness.broker.received_requests(NominateStandby)


def test_rejected_role_change_returns_error_code_and_hint(console_harness: ConsoleHarness) -> None:

    def raise_withheld(_request: PromoteNode) -> None:
        raise WithheldError("lagging: row 40 of 41", hint="certmesh standby sync")

    def raise_not_primary(_request: NominateStandby) -> None:
        raise NotPrimaryError("atlas leads")

    console_harness.broker.answers[PromoteNode] = raise_withheld
    console_harness.broker.answers[NominateStandby] = raise_not_primary
    with open_unix_socket_http_client(console_harness.paths.api_socket) as client:
        response = client.ask("POST", "/v1/standby/promote")
        assert (response.status, response.json["code"]) == (503, "withheld")
        assert response.json["hint"] == "certmesh standby sync"
        response = client.ask("POST", "/v1/standbys/nas")
        assert (response.status, response.json["code"]) == (503, "not_primary")


def test_certificate_route_returns_serial_and_file_paths(console_harness: ConsoleHarness) -> None:
    own = MemberListEntry(
        host="atlas",
        member_id="cc",
        role="primary",
        state="active",
        serial="ab",
        not_before=None,
        not_after=None,
        renew_at=None,
        served="installed",
        served_serial="ab",
        last_seen_at=None,
        address="",
    )
    status = StatusView(
        node=make_unenrolled_node_view("atlas"),
        enrollment_open=False,
        approvals_pending=0,
        members=(),
        member_count=1,
        warnings=(),
        survives_until=None,
        own=own,
        now=0,  # type: ignore[arg-type]  # a plain number
    )
    console_harness.broker.answers[GetStatus] = lambda _request: status
    install_live_certificate(console_harness.paths, TLSServerTestCA().issue_leaf())
    with open_unix_socket_http_client(console_harness.paths.api_socket) as client:
        response = client.ask("GET", "/v1/certificate")
    assert (response.json["present"], response.json["serial"]) == (True, "ab")
    assert (
        response.json["files"]["key"] == f"{console_harness.paths.certificates}/atlas/live/key.pem"
    )


def test_hooks_route_rereads_configuration_and_reports_invalid_settings(
    console_harness: ConsoleHarness,
) -> None:
    with open_unix_socket_http_client(console_harness.paths.api_socket) as client:
        assert client.ask("GET", "/v1/hooks").json["hooks"] == []
        console_harness.paths.settings.write_text(
            '[[hook]]\nname = "nginx"\ncommand = ["/bin/true"]\n'
        )
        script = console_harness.paths.home / "hooks.d" / "deploy" / "10-copy"
        script.parent.mkdir(parents=True)
        script.write_text("#!/bin/sh\n")
        script.with_name("notes.txt").write_text("not executable")
        script.chmod(0o700)
        shutil.copy(script, script.with_name("10-copy~"))
        script.with_name("20-reload").write_text("#!/bin/sh\n")
        found = client.ask("GET", "/v1/hooks").json
        hooks = found["hooks"]
        console_harness.paths.settings.write_text("[[hook]]\nnam = 1\n")
        broken = client.ask("GET", "/v1/hooks")
    assert [(hook["name"], hook["source"]) for hook in hooks] == [
        ("nginx", "settings"),
        ("deploy/10-copy", "hooks.d/deploy"),
    ]
    (idle,) = found["idle"]
    assert idle["name"] == "deploy/20-reload"
    assert idle["why"].endswith(f"chmod +x {script.with_name('20-reload')}")
    assert (broken.status, broken.json["code"]) == (500, "settings")


def test_hook_runs_route_lists_newest_first_and_skips_truncated_lines(
    console_harness: ConsoleHarness,
) -> None:
    """The process that writes the file can be killed in the middle of a line."""
    run = {"at": 1, "hook": "nginx", "event": "renewed", "exit": 0, "took_s": 0.1}
    text = "\n".join(json.dumps({**run, "at": at, "hook": hook}) for at, hook in RUNS)
    (console_harness.paths.data / "hook-runs.ndjson").write_text(text + '\n{"at": 4, "ho')
    with open_unix_socket_http_client(console_harness.paths.api_socket) as client:
        every = client.ask("GET", "/v1/hooks/runs").json["runs"]
        nginx = client.ask("GET", "/v1/hooks/runs?name=nginx&limit=1").json["runs"]
    assert [line["at"] for line in every] == [3, 2, 1]
    assert [line["at"] for line in nginx] == [3]


RUNS = ((1, "nginx"), (2, "mail"), (3, "nginx"))


def test_console_replaces_a_stale_socket_but_not_one_in_use(
    console_harness: ConsoleHarness,
) -> None:
    second = console_harness.house.create_listeners(
        lambda ask: ConsoleService(
            console_harness.settings, console_harness.paths, ask, HTTPServerLimits()
        )
    )
    notes = WorkerStatusRecorder()
    console_harness.house.open_or_reload_listeners(second, notes)
    assert not second.is_open
    assert "another process is listening" in notes.errors[-1]
    with open_unix_socket_http_client(console_harness.paths.api_socket) as client:
        assert client.ask("GET", "/healthz").status == 200
    console_harness.house.wait(console_harness.console.close())
    with socket.socket(socket.AF_UNIX) as dead:
        dead.bind(str(console_harness.paths.api_socket))
    console_harness.house.open_or_reload_listeners(second, notes)
    assert second.is_open


def test_console_does_not_delete_a_regular_file_at_the_socket_path(
    paths: Paths, settings: Settings
) -> None:
    paths.api_socket.write_text("precious")
    with StubBroker(paths), EventLoopThread(paths, Service.CONSOLE) as house:
        console = house.create_listeners(
            lambda asker: ConsoleService(settings, paths, asker, HTTPServerLimits())
        )
        house.open_or_reload_listeners(console)
        assert not console.is_open
    assert paths.api_socket.read_text() == "precious"


@pytest.mark.long
def test_readyz_on_unix_socket_requires_an_unexpired_certificate(
    console_harness: ConsoleHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("workers.shared.httpserver.health.NODE_TIMEOUT_MS", PATIENCE_MS)
    console_harness.broker.answers[GetNode] = lambda _request: make_unenrolled_node_view(
        role="member"
    )
    with open_unix_socket_http_client(console_harness.paths.api_socket) as client:
        assert client.ask("GET", "/readyz").json["reason"] == "certificate_expired"
        until = UnixSeconds(wall_clock_s() + 60)
        console_harness.broker.answers[GetNode] = lambda _request: make_unenrolled_node_view(
            role="member", expires_at=until
        )
        eventually(lambda: client.ask("GET", "/readyz").status == 200)
        assert client.ask("GET", "/v1/node").json["role"] == "member"


def test_broker_routes_are_unique_and_have_a_summary() -> None:
    paths = [(route.method, route.path) for route in BROKER_ROUTES]
    assert len(paths) == len(set(paths))
    assert all(route.summary.endswith(".") for route in BROKER_ROUTES)


def socket_accepts_connections(path: Path) -> bool:
    """Return whether the Unix socket accepts connections.

    Its path appears slightly before `listen()` is called.
    """
    with socket.socket(socket.AF_UNIX) as sock:
        return sock.connect_ex(str(path)) == 0


@pytest.mark.long
def test_console_process_exits_cleanly_on_sigterm_and_logs_no_passphrase(paths: Paths) -> None:
    log = paths.log / "console.log"
    with StubBroker(paths, {UnlockAuthority: make_unlocked_ca_info_view}) as broker:
        with log.open("wb") as out:
            command = [sys.executable, "-m", "workers.console", str(paths.settings)]
            process = subprocess.Popen(command, stdout=out, stderr=out, cwd=ROOT)
        try:
            eventually(lambda: socket_accepts_connections(paths.api_socket))
            with open_unix_socket_http_client(paths.api_socket) as client:
                response = client.ask("POST", "/v1/ca/unlock", {"passphrase": PASSPHRASE})
                assert response.status == 200
                process.send_signal(signal.SIGTERM)
                assert process.wait(PATIENCE_S) == Exit.OK
        finally:
            process.kill()
            process.wait(PATIENCE_S)
        eventually(lambda: broker.received_requests(Goodbye))
    assert not paths.api_socket.exists()
    assert PASSPHRASE not in log.read_text()


def test_busy_dashboard_port_does_not_stop_maintenance_of_the_https_listener(
    paths: Paths, monkeypatch: pytest.MonkeyPatch
) -> None:
    with (
        socket.create_server(("127.0.0.1", 0)) as other,
        StubBroker(paths),
        EventLoopThread(paths, Service.CONSOLE) as house,
    ):
        address = f"127.0.0.1:{other.getsockname()[1]}"
        settings = Settings(listen=ListenSettings(dashboard=address))
        console = house.create_listeners(
            lambda asker: ConsoleService(settings, paths, asker, HTTPServerLimits())
        )
        https = Mock(close=AsyncMock())
        monkeypatch.setattr(console, "_https", https)
        house.open_or_reload_listeners(console)
        assert not console.is_open
        https.round.assert_called()
