"""OCSP and the revocation check answer late instead of refusing a valid client."""

import asyncio
from contextlib import asynccontextmanager
from socket import create_server

import aiohttp
import pytest

from broker.common.errors import UnavailableError
from broker.common.settings.sections import OCSPSettings, Settings
from broker.wire.ids import Service
from broker.wire.revocation.ocsp import GetOCSPResponse, OCSPReply
from tests.support.mesh.in_process_mesh import install_fake_clock
from tests.support.revocation.clients import build_ocsp_request, encode_header, issue
from tests.support.revocation.cluster import Cluster
from workers.gateway.check.server import RevocationCheck
from workers.gateway.trust_page import ocsp_hold
from workers.shared.httpserver.limits import HTTPServerLimits
from workers.shared.httpserver.routes import HTTPResponse

REFUSAL = HTTPResponse(b"", headers={ocsp_hold.REASON_HEADER: "isolated"})
SIGNED = HTTPResponse(b"signed")


class FalteringBroker:
    """A real broker, after the given refusals."""

    meter = None

    def __init__(self, node, refusals):
        self._node, self._refusals = node, list(refusals)
        self.paths = node.broker.paths

    async def ask(self, request, reply):
        if not self._refusals:
            return self._node.ask(Service.GATEWAY, request, reply)
        refusal = self._refusals.pop(0)
        if refusal == "busy":
            raise UnavailableError("the broker is starting")
        assert isinstance(request, GetOCSPResponse)
        return OCSPReply(refusal=refusal)


@pytest.fixture(autouse=True)
def _retry_at_once(monkeypatch):
    monkeypatch.setattr(ocsp_hold, "RETRY_S", 0)


@pytest.fixture
def atlas(home):
    with install_fake_clock() as clock:
        yield Cluster.create(home / "mesh", clock, standby=False)["atlas"]


@asynccontextmanager
async def listening(broker):
    settings = Settings(ocsp=OCSPSettings(enabled=True))
    check = RevocationCheck(settings, broker.paths, broker, HTTPServerLimits())
    listener = create_server(("127.0.0.1", 0))
    listener.setblocking(False)
    check.server.open(listener, None)
    try:
        yield check, f"http://127.0.0.1:{listener.getsockname()[1]}"
    finally:
        await check.close()


def test_first_node_holds_an_ocsp_request_while_the_refusal_may_pass(atlas):
    phone = issue(atlas.broker, "phone")
    der = build_ocsp_request(phone.leaf, phone.issuing)

    async def get_reason(query, *refusals):
        async with (
            listening(FalteringBroker(atlas, refusals)) as (_, url),
            aiohttp.request("POST", f"{url}/ocsp{query}", data=der) as response,
        ):
            assert response.status == 200
            return response.headers.get(ocsp_hold.REASON_HEADER)

    assert asyncio.run(get_reason("", "busy", "not-primary", "isolated", "recovering")) is None
    assert asyncio.run(get_reason("", "locked")) == "locked"
    for query in ("?relayed&", "?from-member&"):
        assert asyncio.run(get_reason(query, "recovering")) == "recovering"


@pytest.mark.long
def test_check_waits_for_its_first_crl(atlas):
    headers = {"X-Client-Cert": encode_header("caddy", issue(atlas.broker, "phone").leaf)}

    async def visit():
        async with listening(FalteringBroker(atlas, ["busy"])) as (check, url):
            check.start_refreshing()
            async with aiohttp.request("GET", f"{url}/check/caddy", headers=headers) as response:
                return response.status

    assert asyncio.run(visit()) == 200


def test_only_the_start_of_each_outage_delays_requests(monkeypatch):
    hold, now_ms = ocsp_hold.RequestHold(), 0
    monkeypatch.setattr(ocsp_hold, "monotonic_ms", lambda: now_ms)

    def answer(*responses):
        remaining = iter(responses)

        async def attempt():
            nonlocal now_ms
            now_ms += ocsp_hold.HOLD_MS // 2
            return next(remaining)

        return asyncio.run(hold.answer(attempt))

    assert answer(REFUSAL, REFUSAL, REFUSAL, SIGNED) is REFUSAL
    assert answer(REFUSAL, SIGNED) is REFUSAL
    now_ms += ocsp_hold.HOLD_MS
    for _ in range(3):
        assert answer(REFUSAL, SIGNED) is SIGNED


def test_held_requests_are_bounded():
    hold, count = ocsp_hold.RequestHold(), ocsp_hold.HELD_MAX + 3

    async def flood():
        responses = iter([REFUSAL] * count)

        async def attempt():
            return next(responses, SIGNED)

        return await asyncio.gather(*(hold.answer(attempt) for _ in range(count)))

    assert [asyncio.run(flood()).count(REFUSAL) for _ in range(2)] == [3, 3]
