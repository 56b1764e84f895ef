"""A name in a proxy's check URL is a problem once it has passed to another owner."""

import pytest

from broker.wire.base import Reply
from broker.wire.certificates.guests import RevokeGuest
from broker.wire.hosts.roster import RenameMember, RevokeMember
from broker.wire.ids import Service
from broker.wire.people.access import SetOwner
from broker.wire.revocation.checks import CheckState, GetCheckState
from broker.wire.revocation.site_lists import SiteChecks
from tests.support.mesh.deployment_reports import get_status
from tests.support.mesh.site_lists import end_person, make_device

pytestmark = pytest.mark.long


@pytest.fixture
def mesh(make_mesh):
    return make_mesh("nas")


def ask(mesh, request):
    mesh["atlas"].ask(Service.CONSOLE, request, Reply)


def list_reported(mesh, *labels, host="nas"):
    """Return the hosts with the problem, once `host` has reported these names."""
    for _ in range(6):
        report = GetCheckState("", 1, SiteChecks(0, 0, labels=labels))
        mesh[host].ask(Service.GATEWAY, report, CheckState)
        mesh.run(1000)
    problems = get_status(mesh["atlas"]).problems
    return [one.subject for one in problems if one.code == "check.label_reused"]


@pytest.mark.parametrize(
    ("people", "has_passed"),
    [
        (("anna", "anna"), False),
        (("", ""), False),
        (("anna", "ben", "anna"), False),
        (("anna", "ben"), True),
        (("anna", "ben", "ben"), True),
        (("anna", ""), True),
    ],
)
def test_only_another_owner_of_a_label_is_a_problem(mesh, people, has_passed):
    for person in people[:-1]:
        make_device(mesh["atlas"], "phone", person)
        ask(mesh, RevokeGuest("phone", "", "ann"))
    assert list_reported(mesh, "phone") == []
    make_device(mesh["atlas"], "phone", people[-1])
    assert list_reported(mesh, "phone", "tablet") == ["nas"] * has_passed


@pytest.mark.parametrize("host", ["atlas", "nas"])
def test_problem_ends_when_the_url_no_longer_has_the_label(mesh, host):
    make_device(mesh["atlas"], "phone", "anna")
    assert list_reported(mesh, "phone", host=host) == []
    ask(mesh, SetOwner(None, "phone", "ben"))
    assert list_reported(mesh, "phone", host=host) == [host]
    assert list_reported(mesh, "tablet", host=host) == []


@pytest.mark.parametrize("owner", ["anna", ""])
def test_namesake_of_a_leaver_is_another_owner(mesh, owner):
    make_device(mesh["atlas"], "anna-phone", owner)
    end_person(mesh["atlas"], "anna", also=() if owner else ("anna-phone",))
    make_device(mesh["atlas"], "anna-phone", owner)
    assert list_reported(mesh, "anna-phone") == ["nas"]


def test_rejoined_host_keeps_its_owner(mesh):
    mesh.join("laptop", 8, owner="anna")
    mesh.join("laptop", 9, rejoin=True)
    assert list_reported(mesh, "member:laptop") == []


def test_host_name_that_another_persons_machine_takes_is_a_problem(mesh):
    mesh.join("laptop", 8, owner="anna")
    mesh.join("spare", 9, owner="ben")
    ask(mesh, RenameMember("laptop", "old-laptop", "ann"))
    ask(mesh, RevokeMember("old-laptop", "lost", "ann"))
    assert list_reported(mesh, "member:laptop") == []
    ask(mesh, RenameMember("spare", "laptop", "ann"))
    assert list_reported(mesh, "member:laptop") == ["nas"]
