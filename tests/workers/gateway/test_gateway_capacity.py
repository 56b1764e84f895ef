"""How many members the mesh port holds, and how few strangers."""

import contextlib
import resource
import socket
import ssl
from collections.abc import Iterator

import pytest
from msgspec.structs import replace

from broker.common.runtime.paths import Paths
from broker.common.settings.sections import ListenSettings, Settings
from broker.wire.hosts.roster import WhoAmI
from broker.wire.ids import Service
from tests.support.polling import eventually
from tests.support.stub_broker import StubBroker
from tests.support.workers.gateway_harness import LIMITS, GatewayHarness, active_member_whoami_reply
from tests.support.workers.server_harness import EventLoopThread, HTTPTestClient
from tests.support.workers.tls_server_test_ca import SERVER_NAME
from workers.gateway.limits import build_gateway_limits

STRANGERS, MEMBERS, PER_SOURCE = 2, 8, 3


@pytest.fixture
def harness(paths: Paths, settings: Settings) -> Iterator[GatewayHarness]:
    limits = replace(
        LIMITS, connections=STRANGERS, authenticated=MEMBERS, per_source=PER_SOURCE, keepalive_s=60
    )
    with (
        StubBroker(paths, {WhoAmI: active_member_whoami_reply}) as broker,
        EventLoopThread(paths, Service.GATEWAY) as thread,
    ):
        harness = GatewayHarness(paths, settings, thread, broker, limits)
        harness.open()
        yield harness


@pytest.fixture
def stack() -> Iterator[contextlib.ExitStack]:
    with contextlib.ExitStack() as stack:
        yield stack


def connect(harness: GatewayHarness, number: int) -> socket.socket:
    return socket.create_connection(("127.0.0.1", harness.mesh_port), 5, (f"127.0.9.{number}", 0))


def connect_member(
    harness: GatewayHarness,
    stack: contextlib.ExitStack,
    number: int,
    context: ssl.SSLContext | None = None,
) -> HTTPTestClient:
    context = context or harness.make_member_tls_context()
    plain = stack.enter_context(connect(harness, number))
    wire = stack.enter_context(context.wrap_socket(plain, server_hostname=SERVER_NAME))
    client = stack.enter_context(HTTPTestClient(wire))
    assert client.ask("GET", "/v1/whoami").status == 200
    return client


@pytest.mark.long
def test_members_do_not_use_the_room_of_strangers_or_lose_theirs_to_them(
    harness: GatewayHarness, stack: contextlib.ExitStack
) -> None:
    members = [connect_member(harness, stack, number) for number in range(1, MEMBERS + 1)]
    for number in range(100, 110):
        stack.enter_context(connect(harness, number))
    eventually(lambda: harness.gateway.mesh.connection_count == MEMBERS + STRANGERS)
    assert {member.ask("GET", "/v1/whoami").status for member in members} == {200}
    assert harness.gateway.mesh.connection_count == MEMBERS + STRANGERS
    stack.close()
    eventually(lambda: harness.gateway.mesh.connection_count == 0)


def test_one_certificate_cannot_take_the_room_of_all_members(
    harness: GatewayHarness, stack: contextlib.ExitStack
) -> None:
    context = harness.make_member_tls_context()
    for number in range(1, PER_SOURCE + STRANGERS + 1):
        connect_member(harness, stack, number, context)
    assert harness.gateway.mesh.authenticated_count == PER_SOURCE


def test_limit_per_address_includes_authenticated_connections(
    harness: GatewayHarness, stack: contextlib.ExitStack
) -> None:
    for _ in range(PER_SOURCE):
        connect_member(harness, stack, 1)
    assert stack.enter_context(connect(harness, 1)).recv(1) == b""


@pytest.mark.long
def test_gateway_reports_a_nearly_full_port_while_it_still_admits_members(
    harness: GatewayHarness, stack: contextlib.ExitStack
) -> None:
    def read_error() -> str:
        harness.run_iteration()
        return harness.status_recorder.errors[-1]

    for number in range(1, MEMBERS):
        connect_member(harness, stack, number)
    assert not read_error()
    connect_member(harness, stack, MEMBERS)
    assert "LimitNOFILE" in read_error()
    connect_member(harness, stack, MEMBERS + 1)
    stack.close()
    eventually(lambda: not read_error())


@pytest.mark.parametrize(("files", "members"), [(1024, 0), (4096, 2944), (65_536, 32_768)])
def test_room_for_members_follows_the_open_file_limit(
    monkeypatch: pytest.MonkeyPatch, files: int, members: int
) -> None:
    monkeypatch.setattr(resource, "getrlimit", lambda _: (files, files))
    limits = build_gateway_limits(ListenSettings())
    assert limits.authenticated == members
    assert limits.connections <= 512
