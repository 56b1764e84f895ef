"""Tests for renewing an expired certificate when a server returns an unusable certificate."""

from collections.abc import Callable

import pytest

from broker.common.runtime.paths import Paths
from broker.wire.hosts.renewal import RenewalAnswer
from broker.wire.processes.work import InstallResult, WorkFailed
from tests.support.workers.fake_node import FakeNode
from tests.support.workers.small_ca import SmallCA
from tests.workers.renewal import expired_member as expired
from workers.shared.certificates.key import make_key_and_csr
from workers.shared.certificates.store import CertificateStore

ca, store, handler, primary = expired.ca, expired.store, expired.handler, expired.primary
RogueHandler = Callable[[SmallCA, bytes], RenewalAnswer]


def reply_from_another_ca(_: SmallCA, csr: bytes) -> RenewalAnswer:
    """Return a certificate from an untrusted CA."""
    return RenewalAnswer(expired.issue_certificate_chain(SmallCA("evil"), csr))


def reply_for_another_key(ca: SmallCA, _: bytes) -> RenewalAnswer:
    """Return a certificate from the mesh CA for a different key."""
    return RenewalAnswer(expired.issue_certificate_chain(ca, make_key_and_csr("nas")[1]))


def make_impostor_primary(ca: SmallCA, answer: RogueHandler) -> FakeNode:
    """Return a fake member that poses as the primary and replies with `answer`."""
    csr = make_key_and_csr("nas")[1]
    return FakeNode(ca, {expired.RENEW_EXPIRED: lambda _: answer(ca, csr)}, host="pi")


@pytest.mark.parametrize("answer", [reply_from_another_ca, reply_for_another_key])
def test_unusable_certificate_from_one_endpoint_falls_back_to_the_next(
    paths: Paths, ca: SmallCA, store: CertificateStore, primary: FakeNode, answer: RogueHandler
) -> None:
    """Otherwise one malicious member could lock out an expired member forever."""
    with make_impostor_primary(ca, answer) as pi:
        result = expired.run_own_certificate_renewal(
            paths,
            expired.make_endpoint_with_closed_mesh_port(pi),
            expired.make_endpoint_with_closed_mesh_port(primary),
        )
    live = store.load_live_certificate()
    assert live is not None
    assert isinstance(result, InstallResult)
    assert result.serial == live.serial


@pytest.mark.usefixtures("store")
def test_unusable_certificate_from_the_only_endpoint_gives_error_naming_the_endpoint(
    paths: Paths, ca: SmallCA
) -> None:
    with make_impostor_primary(ca, reply_for_another_key) as pi:
        result = expired.run_own_certificate_renewal(
            paths, expired.make_endpoint_with_closed_mesh_port(pi)
        )
    assert isinstance(result, WorkFailed)
    assert "pi: returned an unusable certificate" in result.detail
