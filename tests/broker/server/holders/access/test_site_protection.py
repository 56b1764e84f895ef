"""A list is enforced only while no way around it is known, and every view says the same."""

import msgspec
import pytest
from msgspec.structs import replace

from broker.common.errors import StorageError
from broker.wire.base import Reply
from broker.wire.certificates.deployments import DeploymentReport, ListDeployments
from broker.wire.hosts.replacement import ServiceSetup
from broker.wire.hosts.roster import GetTrustBundle, InstallTrustBundle
from broker.wire.ids import Service
from broker.wire.people.sites import ListSites
from broker.wire.revocation import site_reports
from broker.wire.revocation.checks import GetCheckState
from broker.wire.revocation.enforcement import GetRevocationReport
from broker.wire.revocation.site_findings import SiteFinding
from broker.wire.revocation.site_lists import GetSiteLists, SiteChecks
from tests.support.mesh.deployment_reports import get_status
from tests.support.mesh.notification_helpers import (
    list_notified_events,
    mesh_without_grace,
)
from tests.support.mesh.site_lists import add_site, disallow, make_device
from tests.support.mesh.site_reports import report_inspection, report_tests
from tests.support.mesh.storage_failure_helpers import simulate_full_disk
from workers.renewal.services.site_inspector import summarize

pytestmark = pytest.mark.long

LABELS = ("photos", "wiki")
SITES = tuple(f"tcp://{label}-nas.local:443" for label in LABELS)
NEWEST_CRL = 2**52
PUBLISHED = SiteFinding("check.avoidable", "photos", "port 3000 is published", "close it")


@pytest.fixture
def mesh(home):
    with mesh_without_grace(home, "nas") as mesh:
        make_device(mesh["atlas"], "anna-phone", "anna")
        for label in LABELS:
            add_site(mesh, "nas", label, "anna")
        nas = mesh["nas"]
        nas.broker.paths.settings.write_text(f"[check]\nsites = {list(SITES)}\n")
        setup = ServiceSetup(backend="127.0.0.1:3000", has_list=True)
        nas.deployments = tuple(DeploymentReport(one, "served", setup=setup) for one in LABELS)
        nas.report_own_certificate()
        mesh.run(2_000)
        report_tests(nas, enforcing=SITES)
        report_inspection(nas, inspected=LABELS)
        yield mesh


def report_check(mesh, **fields):
    nas = mesh["nas"]
    lists = nas.ask(Service.GATEWAY, GetSiteLists(), Reply)
    report = replace(SiteChecks(lists.term, lists.bundle_sequence, LABELS), **fields)
    nas.ask(Service.GATEWAY, GetCheckState("", NEWEST_CRL, report), Reply)
    mesh.send_heartbeats(nas)


def judge(mesh, **fields):
    """Return the state and caveats of each site, after checking that the views agree."""
    report_check(mesh, **fields)
    sites = mesh["atlas"].ask(Service.CONSOLE, ListSites(), Reply).sites
    entries = mesh["atlas"].ask(Service.CONSOLE, ListDeployments("nas"), Reply).deployments
    listed = [(one.state, *one.caveats) for one in sites]
    assert [(e.site_state, *e.site_caveats) for e in entries if e.kind == "service"] == listed
    return listed


def get_reach(mesh):
    return mesh["atlas"].ask(Service.CONSOLE, GetRevocationReport(), Reply).checks


def list_site_problems(node):
    return [one for one in get_status(node).problems if one.code.startswith(("site.", "check.a"))]


def test_removal_counts_only_after_a_test_that_began_after_it(mesh):
    assert judge(mesh) == [("enforced",)] * 2
    disallow(mesh["atlas"], "anna", "photos")
    report_tests(mesh["nas"], enforcing=SITES)  # the host does not have the new list yet
    mesh.run(2_000)
    assert judge(mesh) == [("lacking", "testing")] * 2
    assert get_reach(mesh).lacking == ("nas",)
    report_tests(mesh["nas"], admitting=SITES[:1], enforcing=SITES[1:])
    assert judge(mesh) == [("bypassed",), ("enforced",)]
    assert get_reach(mesh).bypassed == ("nas",)
    report_tests(mesh["nas"], untested=SITES)
    assert judge(mesh) == [("bypassed",), ("enforced", "untested")]
    report_tests(mesh["nas"], enforcing=SITES[:1], failing=SITES[1:])
    assert judge(mesh) == [("enforced",), ("unchecked",)]
    assert get_reach(mesh).unverified == ("nas",)


def test_list_of_an_earlier_term_is_not_enforced(mesh):
    assert judge(mesh, term=0) == [("lacking",)] * 2


def test_site_lacks_a_removal_until_its_connections_are_closed(mesh):
    states = judge(mesh, closing=("photos",), unclosable=("wiki",))
    assert states == [("lacking", "closing"), ("enforced", "unclosable")]
    assert (get_reach(mesh).lacking, get_reach(mesh).unclosable) == (("nas",), ("nas",))


def test_list_that_the_host_cannot_store_is_not_enforced(mesh, monkeypatch):
    nas = mesh["nas"]
    disallow(mesh["atlas"], "anna", "photos")
    bundle = mesh["atlas"].ask(Service.GATEWAY, GetTrustBundle(), Reply).bundle
    with simulate_full_disk(nas.broker, monkeypatch), pytest.raises(StorageError):
        nas.ask(Service.ROSTER_SYNC, InstallTrustBundle(bundle, "atlas"), Reply)
    assert judge(mesh) == [("away", "unstored")] * 2
    reach = get_reach(mesh)
    assert (reach.unstored, reach.lacking, reach.enforcing) == (("nas",), (), ())


def test_opening_ends_enforced_and_alerts_until_it_is_cured(mesh):
    atlas = mesh["atlas"]
    report_inspection(mesh["nas"], PUBLISHED, inspected=LABELS)
    assert judge(mesh) == [("bypassed",), ("enforced",)]
    assert get_reach(mesh).bypassed == ("nas",)
    mesh.run(20_000)  # the host's periodic report keeps it
    for node in (atlas, mesh["nas"]):
        (problem,) = list_site_problems(node)
        assert (problem.code, problem.subject) == ("check.avoidable", "photos@nas")
        assert problem.action.advice == "close it"
    assert [one for one in list_notified_events(atlas) if "photos@nas" in one[1]]
    report_inspection(mesh["nas"], inspected=LABELS)
    assert judge(mesh) == [("enforced",)] * 2
    assert not list_site_problems(atlas)


def test_one_cause_at_many_sites_is_one_problem_and_one_alert(mesh):
    labels = [*LABELS, *(f"site-{number}" for number in range(28))]
    command = "certmesh cert rewrite"
    found = (SiteFinding("site.guard_unsafe", one, f"{one} is old", "", command) for one in labels)
    before = list_notified_events(mesh["atlas"])
    report_inspection(mesh["nas"], *found, inspected=tuple(labels))
    assert judge(mesh) == [("bypassed",)] * 2
    mesh.run(20_000)
    (problem,) = list_site_problems(mesh["atlas"])
    assert (problem.action.command, problem.action.host) == (command, "nas")
    assert len(list_notified_events(mesh["atlas"])) == len(before) + 1


def test_exposed_and_uninspected_sites_are_no_problem(mesh):
    report_inspection(mesh["nas"], inspected=("photos",), exposed=("photos",))
    assert judge(mesh) == [("enforced", "exposed"), ("enforced", "uninspected")]
    assert not list_site_problems(mesh["atlas"])


def test_host_cannot_raise_another_problem_or_advise_another_program(mesh):
    report_inspection(mesh["nas"], SiteFinding("ca.expired", "wiki", "a\x1b[2Jb", "", "rm -r x"))
    report_check(mesh)
    (problem,) = list_site_problems(mesh["atlas"])
    assert (problem.code, problem.action.command) == ("site.broken", "certmesh doctor")
    assert problem.text.isprintable()


@pytest.mark.parametrize("label_length", [8, 63])
def test_no_opening_is_lost_to_the_size_limit(label_length):
    labels = tuple(f"{number:03}".ljust(label_length, "s") for number in range(200))
    codes = [*(f"site.other{n}" for n in range(40)), "site.guard_unsafe", "check.avoidable"]
    found = [SiteFinding(code, one, "é" * 4000, "a" * 4000) for code in codes for one in labels]
    whole = site_reports.InspectionReport(labels, labels, summarize(found))
    report = site_reports.fit_inspection(whole)
    raw = msgspec.json.encode(report)
    assert len(raw) <= site_reports.INSPECTION_BYTES_MAX
    assert all(map(msgspec.json.decode(raw, type=type(report)).is_open, labels))
    results = {f"tcp://{one}.{one}.lan:443": "passed" for one in labels} | {"last": "admitting"}
    kept = site_reports.fit_results(results)
    assert kept["last"] == "admitting"
    assert len(msgspec.json.encode(kept)) <= site_reports.TESTS_BYTES_MAX
