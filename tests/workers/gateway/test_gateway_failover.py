"""Tests for the gateway's failover routes.

They cover probes, journal long polls, split-brain merges and CA key transfer.
"""

import http.client
import os
import threading
from base64 import b64encode
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import msgspec
import pytest

from broker.common.errors import ForbiddenError, ForkedError, StaleTermError, WithheldError
from broker.common.runtime.paths import Paths
from broker.common.settings.sections import Settings
from broker.common.units import UnixSeconds
from broker.wire.base import Ack, Request
from broker.wire.cluster import copy_transfer
from broker.wire.cluster.failover_probes import HelloAnswer, KeyHolderProbe, KeyHolderProbeBody
from broker.wire.cluster.replication import (
    MARKS_MAX,
    EncryptedCAKeyPackage,
    FetchCAKey,
    FetchCAKeyBody,
    JournalLongPollBody,
    JournalPageReply,
    JournalPosition,
    MergeUnreplicatedEntries,
    MergeUnreplicatedEntriesBody,
    MergeUnreplicatedEntriesReply,
    ReadJournal,
    ReportStandbyReady,
)
from broker.wire.hosts.renewal import (
    CertificateInstallReply,
    InstallCertificateBody,
    RekeyCSRReply,
    RekeyCSRRequestBody,
    StartCertificateInstall,
    StartRekey,
)
from broker.wire.hosts.roster import HeartbeatAnswer, HeartbeatBody, RecordHeartbeat, WhoAmI
from broker.wire.ids import Service
from broker.wire.routes import mesh_routes
from broker.wire.routes.mesh_routes import MERGE_BODY_BYTES
from tests.support.polling import FOREVER_S, PATIENCE_S, eventually
from tests.support.stub_broker import StubBroker
from tests.support.workers.gateway_harness import LIMITS, GatewayHarness, active_member_whoami_reply
from tests.support.workers.server_harness import EventLoopThread, HTTPTestClient, open_https_client
from tests.support.workers.worker_loop_helpers import GOSSIP, make_role_report
from workers.gateway.routes import MESH_ROUTES
from workers.shared.httpserver.routes import Caller, HTTPRequest

EVENTS = "/v1/replica/events"
ADOPT = "/v1/replica/adopt"
LOCATOR = tuple(JournalPosition(number, "ab" * 32) for number in range(MARKS_MAX))
PAGE = bytes(range(256)) * 2048
"""A 512 KiB journal page that is not valid JSON."""


def convert_to_json_builtins(body: Any) -> Any:
    """Convert a message to JSON-compatible built-in types."""
    return msgspec.to_builtins(body)


@pytest.fixture
def gateway_harness(paths: Paths, settings: Settings) -> Iterator[GatewayHarness]:
    """A gateway with both listeners open."""
    with (
        StubBroker(paths, {WhoAmI: active_member_whoami_reply}) as broker,
        EventLoopThread(paths, Service.GATEWAY) as house,
    ):
        harness = GatewayHarness(paths, settings, house, broker)
        harness.open()
        yield harness


@contextmanager
def connect_as_member(harness: GatewayHarness) -> Iterator[HTTPTestClient]:
    """Connect to the mesh port as the member `nas`."""
    with open_https_client(harness.mesh_port, harness.make_member_tls_context()) as client:
        yield client


def count_distinct_requests(harness: GatewayHarness, kind: type[Request]) -> int:
    """Return the number of `kind` requests that reached the broker, excluding retries."""
    return len({c.request_id for c in list(harness.broker.calls) if isinstance(c.request, kind)})


def test_failover_probe_passes_role_report_and_gossip_in_both_directions(
    gateway_harness: GatewayHarness,
) -> None:
    gateway_harness.broker.answers[KeyHolderProbe] = lambda _: HelloAnswer(
        make_role_report("atlas"), GOSSIP
    )

    with connect_as_member(gateway_harness) as client:
        response = client.ask(
            "POST",
            "/v1/hello",
            convert_to_json_builtins(KeyHolderProbeBody(make_role_report("nas"), GOSSIP)),
        )

    (hello,) = gateway_harness.broker.received_requests(KeyHolderProbe)
    assert (hello.peer.host, hello.claim, hello.gossip) == ("nas", make_role_report("nas"), GOSSIP)
    answer = msgspec.json.decode(response.body, type=HelloAnswer)
    assert (answer.claim, answer.gossip) == (make_role_report("atlas"), GOSSIP)


def test_backup_chunk_is_read_for_the_authenticated_peer(gateway_harness: GatewayHarness) -> None:
    chunk = copy_transfer.CopyChunk(PAGE[: copy_transfer.CHUNK_BYTES])
    gateway_harness.broker.answers[copy_transfer.ReadCopyChunk] = lambda _: chunk

    with connect_as_member(gateway_harness) as client:
        response = client.ask("POST", mesh_routes.BACKUP_COPY.path, {"digest": "ab", "offset": 7})
        assert (
            client.ask("POST", mesh_routes.BACKUP_COPY.path, {"digest": "ab", "offset": -1}).status
            == 400
        )

    request = gateway_harness.broker.received_requests(copy_transfer.ReadCopyChunk)[0]
    assert (request.peer.host, request.position.offset, response.body) == ("nas", 7, chunk.data)


def test_heartbeat_passes_gossip_in_both_directions(gateway_harness: GatewayHarness) -> None:
    answer = HeartbeatAnswer(
        valid=True,
        primary=None,
        term=3,
        bundle_sequence=8,
        clock=UnixSeconds(1),
        next_beat_ms=9000,
        gossip=GOSSIP,
    )
    body = HeartbeatBody("ab", "0a", "served", UnixSeconds(1), 7, 3, gossip=GOSSIP)
    gateway_harness.broker.answers[RecordHeartbeat] = lambda _: answer

    with connect_as_member(gateway_harness) as client:
        response = client.ask("POST", "/v1/heartbeat", convert_to_json_builtins(body))

    assert gateway_harness.broker.received_requests(RecordHeartbeat)[0].gossip == GOSSIP
    assert msgspec.json.decode(response.body, type=HeartbeatAnswer) == answer


def test_failover_probe_body_may_exceed_the_configured_body_limit(
    gateway_harness: GatewayHarness,
) -> None:
    """Failover must work with any body limit that an operator sets."""
    beat = msgspec.structs.replace(GOSSIP.beats[0], body=bytes(1024))
    gossip = msgspec.structs.replace(GOSSIP, beats=(beat,) * 8)
    gateway_harness.broker.answers[KeyHolderProbe] = lambda _: HelloAnswer(
        make_role_report("atlas")
    )

    with connect_as_member(gateway_harness) as client:
        response = client.ask(
            "POST",
            "/v1/hello",
            convert_to_json_builtins(KeyHolderProbeBody(make_role_report("nas"), gossip)),
        )

    assert response.status == 200
    assert LIMITS.body_bytes < 8 * 1024


def test_journal_page_is_returned_as_raw_bytes(gateway_harness: GatewayHarness) -> None:
    gateway_harness.broker.answers[ReadJournal] = lambda _: JournalPageReply(PAGE)

    with connect_as_member(gateway_harness) as client:
        response = client.ask(
            "POST", EVENTS, convert_to_json_builtins(JournalLongPollBody(LOCATOR, 250))
        )

    assert (response.status, response.body) == (200, PAGE)
    assert response.headers["Content-Type"] == "application/octet-stream"
    (asked,) = gateway_harness.broker.received_requests(ReadJournal)
    assert (asked.peer.host, asked.locator, asked.wait_ms) == ("nas", LOCATOR, 250)


@pytest.mark.parametrize(
    "body",
    [
        {"locator": [], "wait_ms": 60_001},
        {"locator": [], "wait_ms": -1},
        {"locator": convert_to_json_builtins((JournalPosition(1, ""),) * (MARKS_MAX + 1))},
        {"locator": [{"sequence": 1, "hash": "../.."}]},
    ],
)
def test_out_of_range_journal_request_gets_400_without_calling_the_broker(
    gateway_harness: GatewayHarness, body: object
) -> None:
    with connect_as_member(gateway_harness) as client:
        response = client.ask("POST", EVENTS, body)
    assert (response.status, response.json["code"]) == (400, "malformed")
    assert not gateway_harness.broker.received_requests(ReadJournal)


def test_standby_whose_journal_diverged_from_the_primary_gets_409(
    gateway_harness: GatewayHarness,
) -> None:

    def raise_journal_forked(_: ReadJournal) -> None:
        raise ForkedError("the journals share no row")

    gateway_harness.broker.answers[ReadJournal] = raise_journal_forked
    with connect_as_member(gateway_harness) as client:
        response = client.ask("POST", EVENTS, convert_to_json_builtins(JournalLongPollBody(())))
    assert (response.status, response.json["code"]) == (409, "forked")


def never_reply(_: Request) -> None:
    """A stub handler that never replies."""


def start_long_poll(client: HTTPTestClient, wait_ms: int = 60_000) -> None:
    """Send a long poll for journal rows without reading the response."""
    body = msgspec.json.encode(JournalLongPollBody((), wait_ms))
    client.http.request("POST", EVENTS, body)


def test_long_poll_returns_when_the_broker_replies_later(gateway_harness: GatewayHarness) -> None:
    gateway_harness.broker.answers[ReadJournal] = never_reply
    with connect_as_member(gateway_harness) as client:
        start_long_poll(client)
        eventually(lambda: gateway_harness.broker.received_requests(ReadJournal))
        call = next(c for c in gateway_harness.broker.calls if isinstance(c.request, ReadJournal))

        gateway_harness.broker.answer_later(call, JournalPageReply(b"rows"))

        answer = client.http.getresponse()
        assert (answer.status, answer.read()) == (200, b"rows")


@pytest.mark.long
def test_shutdown_ends_a_long_poll_immediately_with_503(gateway_harness: GatewayHarness) -> None:
    gateway_harness.broker.answers[ReadJournal] = never_reply
    gateway_harness.gateway.mesh.limits = msgspec.structs.replace(
        LIMITS, drain_s=FOREVER_S, keepalive_s=FOREVER_S
    )
    with connect_as_member(gateway_harness) as client:
        start_long_poll(client)
        eventually(lambda: gateway_harness.broker.received_requests(ReadJournal))

        with close_gateway_in_background(gateway_harness) as done:
            answer = client.http.getresponse()
            problem = msgspec.json.decode(answer.read())
            client.wire.close()
            assert done.wait(PATIENCE_S)

    assert (answer.status, problem["code"]) == (503, "unavailable")
    assert answer.headers["Connection"] == "close"


@pytest.mark.long
def test_idle_keepalive_connection_does_not_delay_shutdown(gateway_harness: GatewayHarness) -> None:
    gateway_harness.gateway.mesh.limits = msgspec.structs.replace(
        LIMITS, drain_s=FOREVER_S, keepalive_s=FOREVER_S
    )
    with connect_as_member(gateway_harness) as client:
        assert client.ask("GET", "/v1/whoami").status == 200

        gateway_harness.loop_thread.wait(gateway_harness.gateway.close())


@pytest.mark.long
def test_ordinary_request_completes_during_shutdown(gateway_harness: GatewayHarness) -> None:
    # The reply comes only when the gateway resends the request, after a second.
    gateway_harness.gateway.mesh.limits = msgspec.structs.replace(LIMITS, drain_s=8.0)
    gateway_harness.broker.answers[WhoAmI] = never_reply
    with connect_as_member(gateway_harness) as client:
        client.http.request("GET", "/v1/whoami")
        eventually(lambda: gateway_harness.broker.received_requests(WhoAmI))
        with close_gateway_in_background(gateway_harness):
            eventually(lambda: not gateway_harness.gateway.mesh.is_open)
            gateway_harness.broker.answers[WhoAmI] = active_member_whoami_reply
            answer = client.http.getresponse()
            answer.read()
            client.wire.close()
    assert answer.status == 200


@contextmanager
def close_gateway_in_background(harness: GatewayHarness) -> Iterator[threading.Event]:
    """Close the gateway in a thread and yield an event that is set when it has closed."""
    done = threading.Event()

    def close_gateway_and_signal() -> None:
        harness.loop_thread.wait(harness.gateway.close())
        done.set()

    thread = threading.Thread(target=close_gateway_and_signal)
    thread.start()
    yield done
    thread.join(PATIENCE_S)
    assert done.is_set()


def test_disconnected_long_poll_stops_counting_toward_the_concurrent_request_limit(
    gateway_harness: GatewayHarness,
) -> None:
    gateway_harness.broker.answers[ReadJournal] = never_reply
    for number in range(1, LIMITS.in_flight + 2):
        with connect_as_member(gateway_harness) as client:
            start_long_poll(client)
            eventually(
                lambda number=number: (
                    count_distinct_requests(gateway_harness, ReadJournal) == number
                )
            )  # type: ignore[misc]  # bound now
        eventually(lambda: gateway_harness.gateway.mesh.connection_count == 0)
    with connect_as_member(gateway_harness) as client:
        assert client.ask("GET", "/v1/whoami").status == 200


def test_long_poll_route_timeout_follows_the_requested_wait() -> None:
    """If the broker is silent, the standby must get an error before its own timeout."""
    (route,) = (route for route in MESH_ROUTES if route.path == EVENTS)
    assert route.defer is not None
    for wait_ms in (0, 60_000):
        asking = HTTPRequest(Caller("192.0.2.1"), body=JournalLongPollBody((), wait_ms))
        assert route.defer(asking) == wait_ms
    assert route.timeout_ms <= 5_000


def encode_merge_request(size: int) -> bytes:
    """Return an encoded split-brain merge request whose journal page is `size` random bytes."""
    return msgspec.json.encode(MergeUnreplicatedEntriesBody(os.urandom(size)))


def test_split_brain_merge_route_accepts_a_journal_page_of_maximum_size(
    gateway_harness: GatewayHarness,
) -> None:
    gateway_harness.broker.answers[MergeUnreplicatedEntries] = lambda _: (
        MergeUnreplicatedEntriesReply(adopted=1, known=2, conflicts=3)
    )
    body = encode_merge_request(786_432)

    with connect_as_member(gateway_harness) as client:
        response = client.ask("POST", ADOPT, body)

    assert msgspec.json.decode(
        response.body, type=MergeUnreplicatedEntriesReply
    ) == MergeUnreplicatedEntriesReply(1, 2, 3)
    (adopt,) = gateway_harness.broker.received_requests(MergeUnreplicatedEntries)
    assert (adopt.peer.host, len(adopt.page)) == ("nas", 786_432)
    assert len(body) < MERGE_BODY_BYTES


def test_split_brain_merge_route_rejects_an_oversized_journal_page(
    gateway_harness: GatewayHarness,
) -> None:
    head = f"POST {ADOPT} HTTP/1.1\r\nHost: a\r\nContent-Length: {MERGE_BODY_BYTES + 1}\r\n\r\n"
    with connect_as_member(gateway_harness) as client:
        client.wire.sendall(head.encode())
        answer = http.client.HTTPResponse(client.wire)
        answer.begin()
        assert answer.status == 413
    with connect_as_member(gateway_harness) as client:
        response = client.ask("POST", ADOPT, {"page": b64encode(bytes(786_433)).decode()})
    assert (response.status, response.json["code"]) == (400, "malformed")
    assert not gateway_harness.broker.received_requests(MergeUnreplicatedEntries)


@pytest.mark.long
def test_concurrent_large_requests_over_the_limit_get_429(
    gateway_harness: GatewayHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("workers.shared.httpserver.dispatch.LARGE_BODIES_MAX", 1)
    gateway_harness.broker.answers[MergeUnreplicatedEntries] = never_reply
    with connect_as_member(gateway_harness) as first, connect_as_member(gateway_harness) as second:
        first.http.request("POST", ADOPT, encode_merge_request(1000))
        eventually(lambda: gateway_harness.broker.received_requests(MergeUnreplicatedEntries))

        response = second.ask("POST", ADOPT, encode_merge_request(1000))

        assert (response.status, response.json["detail"]) == (
            429,
            "too many concurrent large requests",
        )
        gateway_harness.broker.answers[MergeUnreplicatedEntries] = lambda _: (
            MergeUnreplicatedEntriesReply(1, 0, 0)
        )
        assert first.http.getresponse().status == 200
    with connect_as_member(gateway_harness) as third:
        assert third.ask("POST", ADOPT, encode_merge_request(1000)).status == 200


def test_standby_accept_route_returns_the_encrypted_ca_key(gateway_harness: GatewayHarness) -> None:
    package = EncryptedCAKeyPackage(sealed=b"\x00sealed", term=3, giver="ef" * 32)
    gateway_harness.broker.answers[FetchCAKey] = lambda _: package

    with connect_as_member(gateway_harness) as client:
        response = client.ask(
            "POST", "/v1/standby/accept", convert_to_json_builtins(FetchCAKeyBody(b"k" * 32))
        )

    assert msgspec.json.decode(response.body, type=EncryptedCAKeyPackage) == package
    (asked,) = gateway_harness.broker.received_requests(FetchCAKey)
    assert (asked.peer.host, asked.public_key) == ("nas", b"k" * 32)


@pytest.mark.parametrize("size", [0, 31, 33, 1000])
def test_standby_accept_route_rejects_a_public_key_that_is_not_32_bytes(
    gateway_harness: GatewayHarness, size: int
) -> None:
    with connect_as_member(gateway_harness) as client:
        response = client.ask(
            "POST", "/v1/standby/accept", convert_to_json_builtins(FetchCAKeyBody(bytes(size)))
        )
    assert (response.status, response.json["code"]) == (400, "malformed")
    assert not gateway_harness.broker.received_requests(FetchCAKey)


def test_standby_accept_route_returns_403_to_a_member_not_nominated_as_standby(
    gateway_harness: GatewayHarness,
) -> None:

    def raise_not_nominated(_: FetchCAKey) -> None:
        raise ForbiddenError("nas is not nominated")

    gateway_harness.broker.answers[FetchCAKey] = raise_not_nominated
    with connect_as_member(gateway_harness) as client:
        response = client.ask(
            "POST", "/v1/standby/accept", convert_to_json_builtins(FetchCAKeyBody(b"k" * 32))
        )
    assert (response.status, response.json["detail"]) == (403, "nas is not nominated")


def test_standby_ready_route_identifies_the_node_by_its_client_certificate(
    gateway_harness: GatewayHarness,
) -> None:
    gateway_harness.broker.answers[ReportStandbyReady] = lambda _: Ack()

    with connect_as_member(gateway_harness) as client:
        assert client.ask("POST", "/v1/standby/ready").status == 200

    assert gateway_harness.broker.received_requests(ReportStandbyReady)[0].peer.host == "nas"


def test_renewal_routes_require_a_term_and_return_409_if_it_is_stale(
    gateway_harness: GatewayHarness,
) -> None:

    def raise_stale_term(_: Request) -> None:
        raise StaleTermError("term 3 is over")

    gateway_harness.broker.answers[StartRekey] = lambda _: RekeyCSRReply(b"csr")
    gateway_harness.broker.answers[StartCertificateInstall] = lambda _: CertificateInstallReply(
        "0a", "served", ""
    )
    install = convert_to_json_builtins(InstallCertificateBody(b"leaf", b"issuing", 3))
    with connect_as_member(gateway_harness) as client:
        assert (
            client.ask(
                "POST", "/v1/renewal/csr", convert_to_json_builtins(RekeyCSRRequestBody(3))
            ).status
            == 200
        )
        assert client.ask("POST", "/v1/renewal/install", install).status == 200
        gateway_harness.broker.answers[StartRekey] = raise_stale_term
        response = client.ask(
            "POST", "/v1/renewal/csr", convert_to_json_builtins(RekeyCSRRequestBody(3))
        )
        without_term = client.ask("POST", "/v1/renewal/csr")
    assert gateway_harness.broker.received_requests(StartRekey)[0].term == 3
    assert gateway_harness.broker.received_requests(StartCertificateInstall)[0].term == 3
    assert (response.status, response.json["code"]) == (409, "stale_term")
    assert (without_term.status, "term" in without_term.json["detail"]) == (400, True)


def test_request_blocked_because_the_primary_is_in_caretaker_mode_gets_503(
    gateway_harness: GatewayHarness,
) -> None:

    def raise_withheld(_: ReportStandbyReady) -> None:
        raise WithheldError("a caretaker changes no roles", hint="certmesh standby promote")

    gateway_harness.broker.answers[ReportStandbyReady] = raise_withheld
    with connect_as_member(gateway_harness) as client:
        response = client.ask("POST", "/v1/standby/ready")
    assert (response.status, response.json["code"]) == (503, "withheld")


def test_failover_routes_are_not_served_on_the_enroll_port(gateway_harness: GatewayHarness) -> None:
    with open_https_client(
        gateway_harness.enroll_port, gateway_harness.make_anonymous_tls_context()
    ) as client:
        for path in (EVENTS, ADOPT, "/v1/standby/accept", "/v1/standby/ready", "/v1/hello"):
            assert client.ask("POST", path).status == 404
