"""A replacement brings a guarded site back closed, and its last list can be looked up."""

import pytest
from msgspec.structs import replace

from broker.server.holders.roster import replacement
from broker.wire.hosts.replacement import ServiceSetup
from broker.wire.hosts.roster import GetMember, MemberView, RevocationAnswer, RevokeMember
from broker.wire.ids import Service
from broker.wire.people.sites import ListSites, SitesView
from tests.support.mesh.deployment_reports import issue, report
from tests.support.mesh.notification_helpers import mesh_with_notifications
from tests.support.mesh.site_lists import (
    allow,
    disallow,
    empty_list,
    end_person,
    list_sites,
    make_device,
    start_list,
)


@pytest.fixture
def mesh(home):
    with mesh_with_notifications(home, "nas") as mesh:
        yield mesh


@pytest.mark.parametrize(("reported", "listed"), [(True, False), (False, True), (False, False)])
def test_steps_never_open_a_guarded_site(mesh, reported, listed):
    served = issue(mesh)
    if listed:
        make_device(mesh["atlas"], "phone", "anna")
        start_list(mesh, "nas", served.label, "anna")
    report(mesh, replace(served, setup=ServiceSetup(backend="app:80", has_list=reported)))
    steps = mesh["atlas"].ask(Service.CONSOLE, GetMember("nas"), MemberView).replacement
    (line,) = (step.command for step in steps if "--backend" in step.command)
    assert ("--allow none" in line) == (reported or listed)
    assert ("--allow everyone" in line) != (reported or listed)
    assert "anna" not in str(steps)


def test_steps_keep_an_accepted_exposure(mesh):
    setup = ServiceSetup(backend="app:80", has_list=True, is_exposed=True)
    report(mesh, replace(issue(mesh), setup=setup))
    steps = mesh["atlas"].ask(Service.CONSOLE, GetMember("nas"), MemberView).replacement
    assert any("--allow none --backend-exposed" in step.command for step in steps)


def test_last_list_of_a_revoked_host_omits_those_who_were_removed(mesh):
    atlas = mesh["atlas"]
    label = issue(mesh).label
    for person in ("anna", "ben", "cleo"):
        make_device(atlas, f"{person}-phone", person)
    start_list(mesh, "nas", label, "anna", "ben", "cleo")
    disallow(atlas, "ben", label)
    atlas.ask(Service.CONSOLE, RevokeMember("nas", "lost", "ann"), RevocationAnswer)
    end_person(atlas, "cleo")
    view = atlas.ask(Service.CONSOLE, ListSites(), SitesView)
    assert view.sites == ()
    assert [(one.site, one.admitted) for one in view.ended] == [(f"{label}@nas", ("anna",))]


@pytest.mark.parametrize(
    ("setup", "is_shown"),
    [
        (None, False),
        (ServiceSetup(backend="app:80"), False),
        (ServiceSetup(backend="app:80", has_list=True), True),
        (ServiceSetup(), True),
    ],
)
def test_emptied_list_is_shown_only_while_its_host_may_use_it(mesh, setup, is_shown):
    atlas = mesh["atlas"]
    served = issue(mesh)
    make_device(atlas, "phone", "anna")
    start_list(mesh, "nas", "wiki", "anna")
    report(mesh, *([replace(served, setup=setup)] if setup else []))
    assert list_sites(atlas) == {"wiki@nas": ("anna",)}
    assert empty_list(mesh, "nas", "wiki") == ("anna",)
    assert start_list(mesh, "nas", "wiki", "anna").visitors == ()
    assert list_sites(atlas) == ({"wiki@nas": ()} if is_shown else {})
    assert allow(atlas, "anna", "wiki").changed


def test_restore_says_once_that_an_open_site_may_have_got_a_list(mesh):
    setup = ServiceSetup(backend="app:80")
    report(mesh, *(replace(issue(mesh, label=one), setup=setup) for one in ("notes", "wiki")))
    node = mesh["atlas"].broker.subsystems.node
    member = node.ledger.member_by_host("nas")
    lost = replacement.LostHost(
        node.ledger, node.get_mesh_row(), member, node.deployments, replacement.Duties()
    )
    steps = replacement.list_restore_steps(lost, gone=(), addresses=(), has_machine_slots=False)
    assert ["--allow none" in s.note for s in steps if "--backend" in s.command] == [True, False]


@pytest.mark.parametrize("unit", ["nginx", "caddy"])
def test_proxy_gets_all_its_certificates_and_is_started_before_any_site(mesh, unit):
    plain = ServiceSetup(units=(f"{unit}.service",))
    setups = {"blog": plain, "hr": replace(plain, backend="app:80")}
    report(mesh, *(replace(issue(mesh, label=k), setup=v) for k, v in setups.items()))
    steps = mesh["atlas"].ask(Service.CONSOLE, GetMember("nas"), MemberView).replacement
    lines = [step.command for step in steps if step.place == "host"]
    early = lines[: lines.index(f"systemctl start {unit}")]
    assert [line.split()[3] for line in early] == ["blog", "hr"]
    assert not any("--backend" in line or "--reload" in line for line in early)
