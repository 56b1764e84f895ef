"""A request whose reply was lost is repeated at the next primary, and then both are merged."""

import hashlib

import pytest

from broker.server.cluster.replication.logic import conflict_resolution, merge
from broker.wire.hosts.enrollment import CreateInvite, InviteView, JoinAnswer
from broker.wire.hosts.roster import RevocationAnswer, RevokeMember
from broker.wire.ids import Service
from broker.wire.journal.logical_timestamps import LogicalTimestamp
from broker.wire.people.login import DisableLogin, LoginChanged
from tests.support.ledger.merge_model import make_entry_set
from tests.support.login import helpers as login
from tests.support.mesh.failover_helpers import MakeMesh
from tests.support.mesh.fork import Fork
from tests.support.mesh.guest_helpers import generate_key, is_on_crl, sign
from tests.support.mesh.in_process_broker import get_issued_certificate, make_csr, make_join_request

pytestmark = pytest.mark.long


@pytest.fixture
def fork(make_mesh: MakeMesh) -> Fork:
    mesh = make_mesh("birch", "cedar", "dune", listen={"acme": "127.0.0.1:7646"})
    mesh.run(1_000)
    mesh.nominate_standby("birch")
    return Fork(mesh, ("atlas", "birch"))


def join_on_both_sides(fork: Fork, *, same_key: bool = True) -> list[str]:
    digest = hashlib.sha256(b"secret").hexdigest()
    fork.primary.ask(
        Service.CONSOLE, CreateInvite(digest, "web-*", (), 3600, "ann", uses=5), InviteView
    )
    key, serials = generate_key() if same_key else None, []
    sides = fork.split()
    sign(sides[0], "printer", "printer.home.arpa")
    for side in sides:
        request = make_join_request("web-1", make_csr("web-1", key=key), invite_secret="secret")
        serials.append(
            get_issued_certificate(side.ask(Service.GATEWAY, request, JoinAnswer)).serial
        )
        fork.mesh.run(1_000)
    return serials


def merge_and_check_crl(fork: Fork, serials: list[str]) -> list[bool]:
    primary = fork.merge()
    return [is_on_crl(primary, serial) for serial in serials]


def test_same_name_and_key_are_one_host(fork: Fork) -> None:
    assert merge_and_check_crl(fork, join_on_both_sides(fork)) == [True, False]
    assert fork.list_reviews() == []


def test_page_does_not_end_between_a_join_and_its_key(
    fork: Fork, monkeypatch: pytest.MonkeyPatch
) -> None:
    serials, ledger = join_on_both_sides(fork), type(fork.mesh["atlas"].broker.ledger)
    read = ledger.orphans
    monkeypatch.setattr(ledger, "orphans", lambda *arguments: read(*arguments)[:4])
    assert merge_and_check_crl(fork, serials) == [True, False]


@pytest.mark.parametrize("page_size", [4, 100])
def test_revoking_the_first_attempt_revokes_the_repeated_join(fork, monkeypatch, page_size) -> None:
    serials, old = join_on_both_sides(fork), fork.mesh["atlas"].broker
    old.ask(Service.CONSOLE, RevokeMember("web-1", "stolen", "ann"), RevocationAnswer)
    read = type(old.ledger).orphans
    monkeypatch.setattr(type(old.ledger), "orphans", lambda *args: read(*args)[:page_size])
    assert merge_and_check_crl(fork, serials) == [True, True]


def test_another_key_under_the_same_name_still_loses(fork: Fork) -> None:
    assert merge_and_check_crl(fork, join_on_both_sides(fork, same_key=False)) == [False, True]


def test_repeated_join_does_not_lose_its_totp_code_to_the_first_attempt() -> None:
    entries: list[merge.Entry] = []
    for term, member in enumerate(("a1", "b2"), start=1):
        used, joined, issued = (LogicalTimestamp(term, row, "ca", "00") for row in (5, 6, 7))
        entries += [
            merge.TOTPUse(used, 42, "cc"),
            merge.JoinEntry(joined, member, "web"),
            merge.CertificateEntry(issued, member, member, 0, "cc"),
        ]
    resolutions = conflict_resolution.resolve_conflicts(make_entry_set(entries))
    assert [resolution.losing_member_id for resolution in resolutions] == ["a1"]


def test_repeated_guest_keeps_the_delivered_certificate(fork: Fork) -> None:
    serials = [sign(side, "nas", "nas.home.arpa").serial for side in fork.split()]
    assert merge_and_check_crl(fork, serials) == [True, False]
    assert fork.list_reviews() == [("guest", "nas")]


@pytest.mark.parametrize("both", [True, False])
def test_disabled_sign_in_is_not_undone_without_a_review(fork: Fork, *, both: bool) -> None:
    login.enable(fork.primary)
    old, new = fork.split()
    old.ask(Service.CONSOLE, DisableLogin("ann"), LoginChanged)
    if both:
        login.enable(new, lifetime_s=3_600)
    fork.merge()
    assert fork.list_reviews() == ([("login", "login")] if both else [])
