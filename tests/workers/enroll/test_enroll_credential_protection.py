"""Tests that TOTP codes, invites and tickets are sent only to nodes that hold the CA key."""

from collections.abc import Iterator

import pytest

from broker.common.errors import CALockedError, PeerUnreachableError
from broker.common.runtime.exit_codes import Exit
from broker.common.runtime.paths import Paths
from tests.support.workers.fake_node import FakeNode
from tests.support.workers.small_ca import SmallCA, derive_member_id
from tests.workers.enroll.enrollment_harness import (
    FakeEnrollmentCA,
    JoinRunner,
    invite,
    make_joining_host_settings,
    make_unreachable_endpoint,
)

BUNDLE, JOIN = ("GET", "/v1/bundle"), ("POST", "/v1/join")
CODE = "123456"


@pytest.fixture
def ca() -> SmallCA:
    return SmallCA()


@pytest.fixture
def fake_primary(ca: SmallCA) -> Iterator[FakeNode]:
    """A fake primary named `atlas`."""
    enrolling = FakeEnrollmentCA(ca)
    with FakeNode(ca, enrolling.route_handlers) as node:
        enrolling.node = node
        yield node


@pytest.fixture
def join_runner(paths: Paths) -> JoinRunner:
    return JoinRunner(make_joining_host_settings(), paths)


def make_impostor_primary(ca: SmallCA, host: str = "pi", *, is_open: bool = True) -> FakeNode:
    """Return a fake member node that falsely reports itself as the primary."""
    enrolling = FakeEnrollmentCA(ca)
    enrolling.is_open = is_open
    enrolling.node = FakeNode(ca, enrolling.route_handlers, host=host)
    return enrolling.node


def test_totp_code_is_not_sent_to_a_member_posing_as_primary(
    join_runner: JoinRunner, ca: SmallCA
) -> None:
    """Every member has a certificate that chains to the pinned root."""
    with make_impostor_primary(ca) as pi:
        pi.table[BUNDLE] = lambda _: ca.bundle(make_unreachable_endpoint("atlas"))
        with pytest.raises(PeerUnreachableError) as raised:
            join_runner.run(url=pi.url, totp=CODE, pin=ca.pin)
        assert not pi.requests_for_path("/v1/join")
    assert "pi responded but is not a CA host" in (raised.value.detail)
    assert "atlas (127.0.0.1)" in raised.value.hint


@pytest.mark.long
@pytest.mark.parametrize("is_open", [True, False])
def test_join_via_a_member_address_is_sent_to_the_primary(
    join_runner: JoinRunner, ca: SmallCA, fake_primary: FakeNode, *, is_open: bool
) -> None:
    with make_impostor_primary(ca, is_open=is_open) as pi:
        pi.table[BUNDLE] = lambda _: ca.bundle(fake_primary.endpoint())
        assert join_runner.run(url=pi.url, totp=CODE, pin=ca.pin) == Exit.OK
        assert not pi.requests_for_path("/v1/join")
    assert len(fake_primary.requests_for_path("/v1/join")) == 1


@pytest.mark.long
def test_no_credential_is_sent_to_member_that_once_had_a_ca_key_holders_hostname(
    join_runner: JoinRunner, ca: SmallCA
) -> None:
    """A renamed member keeps a certificate for its old name until it expires."""
    ca.owners["atlas"] = "old-atlas"
    with make_impostor_primary(ca, "atlas") as renamed:
        with pytest.raises(PeerUnreachableError, match="the invite was not sent"):
            join_runner.run(invite=invite(renamed, ca))
        with pytest.raises(PeerUnreachableError, match="TOTP code was not sent"):
            join_runner.again().run(url=renamed.url, totp=CODE, pin=ca.pin)
        assert not renamed.requests_for_path("/v1/join")


@pytest.mark.long
def test_totp_code_is_not_sent_to_former_ca_key_holder_with_an_outdated_bundle(
    join_runner: JoinRunner, ca: SmallCA, fake_primary: FakeNode
) -> None:
    fake_primary.table[BUNDLE] = lambda _: ca.bundle(fake_primary.endpoint(), term=2)
    with make_impostor_primary(ca) as pi:
        pi.table[BUNDLE] = lambda _: ca.bundle(pi.endpoint(), fake_primary.endpoint())
        assert join_runner.run(url=pi.url, totp=CODE, pin=ca.pin) == Exit.OK
        assert not pi.requests_for_path("/v1/join")


def test_totp_code_is_not_sent_to_a_revoked_key_holder(
    join_runner: JoinRunner, ca: SmallCA, fake_primary: FakeNode
) -> None:
    revoked = (derive_member_id("atlas"),)
    fake_primary.table[BUNDLE] = lambda _: ca.bundle(
        fake_primary.endpoint(), revoked_members=revoked
    )
    with pytest.raises(PeerUnreachableError, match="TOTP code was not sent"):
        join_runner.run(url=fake_primary.url, totp=CODE, pin=ca.pin)
    assert not fake_primary.requests_for_path("/v1/join")


@pytest.mark.long
def test_approval_polling_ticket_is_sent_only_to_ca_key_holders(
    join_runner: JoinRunner, ca: SmallCA, fake_primary: FakeNode
) -> None:
    """Anyone with the ticket secret could fetch the certificate."""
    pending = FakeEnrollmentCA(ca)
    pending.node, pending.approval_pending = fake_primary, True
    fake_primary.table.update(pending.route_handlers)
    assert join_runner.run(url=fake_primary.url, totp=CODE, pin=ca.pin) == Exit.WAITING
    with make_impostor_primary(ca) as pi:
        pi.table[BUNDLE] = lambda _: ca.bundle(make_unreachable_endpoint("atlas"))
        with pytest.raises(PeerUnreachableError, match="the ticket was not sent"):
            join_runner.again().run(url=pi.url, pin=ca.pin)
        assert not pi.requests_for_path("/v1/join/0badcafe")


def test_totp_code_is_not_sent_if_the_ca_has_no_signed_bundle(
    join_runner: JoinRunner, ca: SmallCA, fake_primary: FakeNode
) -> None:
    """A CA that has never been unlocked has not signed a bundle."""
    fake_primary.table[BUNDLE] = lambda _: b""
    with pytest.raises(CALockedError) as raised:
        join_runner.run(url=fake_primary.url, totp=CODE, pin=ca.pin)
    assert "certmesh ca unlock" in raised.value.hint
    assert not fake_primary.requests_for_path("/v1/join")
