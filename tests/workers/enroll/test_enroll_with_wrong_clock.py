"""Tests for joining from a host whose clock is wrong, such as one without an RTC."""

import re
from collections.abc import Iterator
from typing import override

import pytest

from broker.common.clock import wall_clock_s
from broker.common.errors import ClockSkewError, PeerUnreachableError
from broker.common.runtime.exit_codes import Exit
from broker.common.runtime.paths import Paths
from tests.support.workers.fake_node import FakeNode
from tests.support.workers.small_ca import DAY, DOMAIN, SmallCA, certificate_der_to_pem, now
from tests.workers.enroll.enrollment_harness import (
    FakeEnrollmentCA,
    JoinRunner,
    invite,
    make_joining_host_settings,
)
from workers.shared.certificates.key import make_key_and_csr
from workers.shared.peers.session import PinnedSession

HOUR_S = 3600
YEARS_S = 56 * 365 * 24 * HOUR_S
BOTH_TIMES = "T[0-9:]+Z.*T[0-9:]+Z"


class NotYetValidCA(SmallCA):
    """A CA whose server certificates are not yet valid."""

    @override
    def issue_server_chain_and_key(
        self, host: str, sans: tuple[str, ...] = ()
    ) -> tuple[bytes, bytes]:
        """Return a certificate chain that becomes valid tomorrow, and its key."""
        key, csr = make_key_and_csr(host)
        leaf = self.sign_csr(csr, host, starts=now() + DAY, sans=sans)
        return certificate_der_to_pem(leaf) + certificate_der_to_pem(self.issuing), key


@pytest.fixture(scope="module")
def ca() -> SmallCA:
    return NotYetValidCA()


@pytest.fixture
def already_valid_ca() -> SmallCA:
    """A CA whose certificates are already valid on this machine's clock."""
    return SmallCA()


@pytest.fixture
def join_runner(paths: Paths) -> JoinRunner:
    return JoinRunner(make_joining_host_settings(), paths)


def running_ca_with_clock_skew(
    ca: SmallCA, ahead_s: int
) -> Iterator[tuple[FakeNode, FakeEnrollmentCA]]:
    """Yield a fake CA node whose clock is `ahead_s` seconds ahead of this machine's."""
    enrolling = FakeEnrollmentCA(ca)
    with FakeNode(ca, enrolling.route_handlers) as node:
        enrolling.node, node.ahead_s = node, ahead_s
        yield node, enrolling


@pytest.mark.parametrize("behind_s", [70, 2 * HOUR_S, YEARS_S])
def test_join_with_clock_behind_reports_both_times_and_keeps_the_invite(
    join_runner: JoinRunner, ca: SmallCA, already_valid_ca: SmallCA, behind_s: int
) -> None:
    for signer in (ca, already_valid_ca):
        for node, enrolling in running_ca_with_clock_skew(signer, behind_s):
            with pytest.raises(
                ClockSkewError, match=r"time is 20.*Z, but the CA's is 20.*Z"
            ) as caught:
                join_runner.run(
                    invite=invite(node, signer, expires_at=wall_clock_s() + behind_s + HOUR_S)
                )
            assert "timedatectl" in caught.value.hint
            assert enrolling.bodies == []


@pytest.mark.long
def test_join_with_clock_ahead_accepts_the_invite_and_warns(
    join_runner: JoinRunner, already_valid_ca: SmallCA
) -> None:
    for node, _ in running_ca_with_clock_skew(already_valid_ca, -2 * HOUR_S):
        ends = wall_clock_s() - HOUR_S
        assert join_runner.run(invite=invite(node, already_valid_ca, expires_at=ends)) == Exit.OK
    assert re.search(BOTH_TIMES, join_runner.lines[-1]["warning"])


def test_join_with_clock_past_certificate_expiry_raises_clock_skew(
    join_runner: JoinRunner, already_valid_ca: SmallCA
) -> None:
    already_valid_ca.sign_csr = lambda csr, host, **_: SmallCA.sign_csr(  # type: ignore[method-assign]  # one server
        already_valid_ca, csr, host, starts=now() - 3 * DAY, lasts=DAY
    )
    for node, _ in running_ca_with_clock_skew(already_valid_ca, -2 * 24 * HOUR_S - HOUR_S):
        with pytest.raises(ClockSkewError, match=BOTH_TIMES):
            join_runner.run(invite=invite(node, already_valid_ca))


def test_not_yet_valid_peer_certificate_is_reported_as_a_clock_problem(ca: SmallCA) -> None:
    for node, _ in running_ca_with_clock_skew(ca, 0):
        with (
            PinnedSession(ca.root, server_name=f"atlas.{DOMAIN}") as session,
            pytest.raises(PeerUnreachableError, match="not yet valid"),
        ):
            session.fetch([f"{node.url}/v1/mesh"])
