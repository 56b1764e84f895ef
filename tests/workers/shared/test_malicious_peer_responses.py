"""Tests that a malicious peer's response fails only that call and never crashes the worker."""

import tracemalloc
from collections.abc import Iterator

import msgspec
import pytest

from broker.common.errors import ErrorCode, MeshError, OversizedMessageError
from broker.common.runtime.paths import Paths
from broker.wire.hosts.renewal import CertificateInstallReply
from broker.wire.hosts.roster import WhoAmIAnswer
from broker.wire.mesh_api import ProblemDocument
from broker.wire.processes.work import InstallResult, WorkFailed
from tests.support.workers.fake_node import CannedResponse, FakeNode
from tests.support.workers.push_renewal_harness import FakeBroker, FakePeers, run_push_renewal
from tests.support.workers.small_ca import SmallCA
from tests.support.workers.worker_loop_helpers import install_certificate_and_membership
from workers.shared.peers.session import PeerSession

PROBLEM = msgspec.json.encode(
    ProblemDocument("about:blank", "busy", 503, ErrorCode.UNAVAILABLE.value, "later")
)
HUGE = 48 * 1024 * 1024


@pytest.fixture(scope="module")
def ca() -> SmallCA:
    return SmallCA()


@pytest.fixture
def malicious_peer(ca: SmallCA) -> Iterator[FakeNode]:
    """A fake peer that sends the malicious responses."""
    with FakeNode(ca, mutual=True) as node:
        yield node


@pytest.fixture
def mtls_session(paths: Paths, ca: SmallCA) -> Iterator[PeerSession]:
    """This node's mTLS client session."""
    with PeerSession(paths, install_certificate_and_membership(paths, ca), timeout_s=5) as found:
        yield found


@pytest.mark.parametrize(
    "page",
    [
        CannedResponse(b"", 302, {"Location": "https://["}),
        CannedResponse(b"", 302, {"Location": "/\xff\xfe"}),
        CannedResponse(PROBLEM, 503, {"Retry-After": "9" * 5_000}),
    ],
    ids=["invalid URL", "invalid UTF-8", "more digits than Python reads"],
)
def test_malformed_response_header_raises_mesh_error(
    mtls_session: PeerSession, malicious_peer: FakeNode, page: CannedResponse
) -> None:
    """Any other exception would crash the calling process."""
    malicious_peer.table["GET", "/v1/whoami"] = lambda _: page
    with pytest.raises(MeshError):
        mtls_session.call(malicious_peer.endpoint(), "GET", "/v1/whoami", None, WhoAmIAnswer)


def test_retry_after_from_a_peer_is_capped_at_one_hour(
    mtls_session: PeerSession, malicious_peer: FakeNode
) -> None:
    page = CannedResponse(PROBLEM, 503, {"Retry-After": "999999999"})
    malicious_peer.table["GET", "/v1/whoami"] = lambda _: page
    with pytest.raises(MeshError) as caught:
        mtls_session.call(malicious_peer.endpoint(), "GET", "/v1/whoami", None, WhoAmIAnswer)
    assert caught.value.retry_after_ms == 3_600_000


def test_huge_redirect_body_is_not_loaded_into_memory(
    mtls_session: PeerSession, malicious_peer: FakeNode
) -> None:
    """By default, requests reads a redirect's whole body before returning."""
    page = CannedResponse(bytes(HUGE), 302, {"Location": "/elsewhere"})
    malicious_peer.table["GET", "/v1/whoami"] = lambda _: page
    tracemalloc.start()
    try:
        with pytest.raises(OversizedMessageError):
            mtls_session.call(malicious_peer.endpoint(), "GET", "/v1/whoami", None, WhoAmIAnswer)
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak < HUGE // 4


def test_unexpected_exception_fails_only_that_members_renewal() -> None:
    book = FakeBroker(["pi", "nas"])
    tally = run_push_renewal(
        book, FakePeers(lambda host, _: ValueError("odd") if host == "pi" else None)
    )
    assert (tally.renewed, tally.failed) == (1, 1)
    assert book.results["pi"] == WorkFailed("request failed (ValueError)")
    assert book.results["nas"] == InstallResult("1f", "served", "")


def test_install_reply_with_another_serial_counts_as_a_failed_renewal() -> None:
    other = CertificateInstallReply("2e", "served", "")
    book = FakeBroker(["pi"])
    tally = run_push_renewal(book, FakePeers(lambda _, step: other if step == "install" else None))
    assert (tally.renewed, tally.failed) == (0, 1)
    (result,) = book.results.values()
    assert isinstance(result, WorkFailed)
    assert "different certificate" in result.detail
