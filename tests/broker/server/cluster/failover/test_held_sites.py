"""A held copy announces no name, and its sites admit nobody whom the other machine took off."""

from unittest import mock

import pytest
from cryptography import x509

from broker.wire.base import Reply
from broker.wire.certificates.guests import RevokeGuest
from broker.wire.certificates.local_names import AnnouncedName, AnnouncePermission, ReportLocalNames
from broker.wire.cluster.failover import PromoteNode
from broker.wire.ids import Service
from tests.support.mesh.copied_mesh import COPY, COPY_ADDRESS, CopiedMesh, is_held
from tests.support.mesh.in_process_mesh import install_fake_clock
from tests.support.mesh.rebuilt_mesh import list_problems
from tests.support.mesh.site_check import SiteCheck, sign
from tests.support.mesh.site_lists import add_site, allow, disallow
from workers.announcer import loop

pytestmark = pytest.mark.long
EXCHANGE_MS = 35_000
REFUSED = "(not-permitted)"


@pytest.fixture
def mesh(home):
    with install_fake_clock() as clock:
        mesh = CopiedMesh.open(home, clock)
        mesh.run(7_000)
        mesh.phones = {name: sign(mesh["atlas"], f"{name}-phone", name) for name in ("anna", "ben")}
        yield mesh
    for node in mesh.nodes.values():
        node.broker.ledger.close()


def hold_copy(mesh, *names):
    add_site(mesh, "atlas", "photos", *names)
    SiteCheck(mesh["atlas"]).judge(mesh.phones["anna"])  # so that the disk has a CRL
    mesh.copy_disk("atlas")
    copy = mesh.start_copy()
    mesh.run(120_000, until=lambda: is_held(copy))
    mesh.run(EXCHANGE_MS)
    return copy


def judge_all(mesh, check):
    return [check.judge(phone, "photos") for phone in mesh.phones.values()]


class Announcer:
    """The real loop without a network. It has one name, and no broker until `step` says so."""

    def __init__(self, node):
        self._node = node
        self._client = mock.Mock(beat_every_ms=5_000)
        self._now_ms = 0
        with (
            mock.patch.object(loop, "Network") as network,
            mock.patch.object(loop, "NameFiles") as files,
        ):
            self._loop = loop.AnnouncerLoop(node.broker.settings, node.broker.paths, self._client)
        files.return_value.read.return_value = ("wiki.local",)
        self._network = network.return_value
        self._network.error = ""
        self._network.list_states.return_value = ()

    def step(self, *, has_broker=True):
        """Return the names that it answers for."""
        self._client.collect.return_value = []
        if has_broker:
            reply = self._node.ask(Service.ANNOUNCER, ReportLocalNames(), AnnouncePermission)
            self._client.collect.return_value = [mock.Mock(reply=reply)]
        self._now_ms += loop.CHECK_MS
        self._loop._run_iteration([], self._now_ms)
        return self._network.update.call_args.args[0]


def test_held_copy_announces_nothing_even_without_its_broker_until_it_is_promoted(mesh):
    original = Announcer(mesh["atlas"])
    copy = hold_copy(mesh)
    announcer = Announcer(copy)
    assert (announcer.step(has_broker=False), announcer.step()) == ((), ())
    assert original.step() == ("wiki.local",)
    copy.ask(Service.CONSOLE, PromoteNode("ann", force=True), Reply)
    assert announcer.step() == Announcer(copy).step(has_broker=False) == ("wiki.local",)
    mesh.run(120_000, until=lambda: is_held(mesh["atlas"]))
    assert original.step() == ()


@pytest.mark.parametrize(("address", "is_copy"), [(COPY_ADDRESS, True), ("192.0.2.60", False)])
def test_name_that_the_copy_has_gets_no_advice_to_rename(mesh, address, is_copy):
    hold_copy(mesh)
    mesh["atlas"].local_names = ("photos.local",)
    mesh["atlas"].report_own_certificate()
    taken = AnnouncedName("photos", "photos.local", "taken", address, is_stranger=not is_copy)
    mesh["atlas"].ask(Service.ANNOUNCER, ReportLocalNames((taken,)), AnnouncePermission)
    (problem,) = list_problems(mesh["atlas"], "name.conflict")
    assert ("rename" not in repr(problem)) == is_copy


def test_held_copy_follows_a_removal(mesh):
    check = SiteCheck(hold_copy(mesh, "anna", "ben"))
    assert judge_all(mesh, check) == ["anna", "ben"]
    disallow(mesh["atlas"], "ben", "photos")
    mesh.run(EXCHANGE_MS)
    assert judge_all(mesh, check) == ["anna", REFUSED]


def test_held_copy_refuses_a_certificate_that_was_revoked_alone(mesh):
    check = SiteCheck(hold_copy(mesh, "anna", "ben"))
    phone = mesh.phones["ben"]
    assert check.judge(phone) == "ben-phone"
    serial = f"{x509.load_der_x509_certificate(phone).serial_number:x}"
    request = RevokeGuest("ben-phone", serial=serial, operator="ann")
    mesh["atlas"].ask(Service.CONSOLE, request, Reply)
    mesh.run(EXCHANGE_MS)
    assert check.judge(phone) == check.judge(phone, "photos") == "(revoked)"


def test_held_copy_drops_an_entry_that_only_it_had(mesh):
    add_site(mesh, "atlas", "photos", "anna")
    mesh.copy_disk("atlas")
    mesh.partition(COPY, "atlas")
    copy = mesh.start_copy()
    mesh.run(20_000, until=lambda: mesh.is_active_primary(copy))
    allow(copy, "ben", "photos")
    assert judge_all(mesh, SiteCheck(copy)) == ["anna", "ben"]
    mesh.cuts.clear()
    mesh.run(120_000, until=lambda: is_held(copy))
    disallow(mesh["atlas"], "ben", "photos")
    mesh.run(EXCHANGE_MS)
    assert judge_all(mesh, SiteCheck(copy)) == ["anna", REFUSED]


def test_held_copy_admits_nobody_while_it_cannot_learn_of_removals(mesh):
    copy = hold_copy(mesh, "anna", "ben")
    check = SiteCheck(copy)
    assert judge_all(mesh, check) == ["anna", "ben"]
    mesh["atlas"].down = True
    mesh.run(EXCHANGE_MS)
    assert judge_all(mesh, check) == [REFUSED, REFUSED]
    mesh.boot(COPY)
    assert judge_all(mesh, SiteCheck(copy)) == [REFUSED, REFUSED]
    mesh["atlas"].down = False
    mesh.run(EXCHANGE_MS)
    assert judge_all(mesh, check) == ["anna", "ben"]


def test_promoted_copy_applies_its_own_lists_without_those_who_were_taken_off(mesh):
    copy = hold_copy(mesh, "anna", "ben")
    check = SiteCheck(copy)
    disallow(mesh["atlas"], "ben", "photos")
    mesh.run(EXCHANGE_MS)
    mesh["atlas"].down = True
    mesh.run(EXCHANGE_MS)
    assert judge_all(mesh, check) == [REFUSED, REFUSED]
    copy.ask(Service.CONSOLE, PromoteNode("ann", force=True), Reply)
    mesh.run(5_000)
    assert judge_all(mesh, check) == ["anna", REFUSED]
