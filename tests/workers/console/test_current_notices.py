"""Notices are current and readable."""

import re

import pytest
from msgspec.structs import replace

from broker.wire.base import Ack, Reply
from broker.wire.certificates.service_page import (
    RequestServiceRenewal,
    ServiceRenewalsView,
    TakeServiceRenewals,
)
from broker.wire.cluster.failover import NominateStandby
from broker.wire.ids import Service
from broker.wire.processes.liveness import WorkerHeartbeat
from tests.support.mesh.deployment_reports import issue, report
from tests.support.pages.site_mesh import Session, get_section, run_site_mesh

pytestmark = pytest.mark.long
WIKI = "/deployments/wiki@nas"
BROKEN = {"state": "failed", "step": "reload", "detail": "no such unit"}


@pytest.fixture
def net(make_mesh):
    with run_site_mesh(make_mesh) as running:
        yield running


@pytest.fixture
def session(net):
    return Session(net.create_login_url("admin"))


def ask_for_renewal(net):
    net.atlas.ask(Service.CONSOLE, RequestServiceRenewal("nas", "wiki", "ann"), Ack)
    net.mesh.run(2_000)
    taken = net.mesh["nas"].ask(Service.RENEWAL, TakeServiceRenewals(), ServiceRenewalsView)
    return taken.renewals[0].request_id


@pytest.mark.parametrize("cure", [{"serial": "ab"}, {}], ids=["new certificate", "same"])
def test_failed_renewal_is_shown_until_it_is_cured_and_does_not_return(net, session, cure):
    report(net.mesh, deployed := issue(net.mesh))
    deployed = replace(deployed, answered=ask_for_renewal(net))
    report(net.mesh, replace(deployed, **BROKEN))
    assert "could not renew" in session.open(WIKI)
    assert "could not renew" in session.open(WIKI)
    report(net.mesh, replace(deployed, **cure))
    page = session.open(WIKI)
    assert ("could not renew" in page, "has renewed it" in page) == (False, bool(cure))
    report(net.mesh, replace(deployed, **cure, **BROKEN))
    assert "could not renew" not in session.open(WIKI)


def test_missing_answer_is_not_shown_once_the_host_has_renewed(net, session):
    report(net.mesh, deployed := issue(net.mesh))
    ask_for_renewal(net)
    net.mesh.clock.advance(120_000)
    assert "has not answered" in session.open(WIKI)
    report(net.mesh, replace(deployed, serial="ab"))
    assert "has not answered" not in session.open(WIKI)


def test_overview_says_that_alerts_fail_and_why_until_they_work(net, session):
    failure = WorkerHeartbeat(1, 60_000, last_error="webhook: connection refused")
    net.atlas.ask(Service.NOTIFY, failure, Reply)
    problems = get_section(session.open("/"), "problems")
    for part in ("<p>alerts are not reaching", "webhook: connection refused", "notify test"):
        assert part in problems
    net.atlas.ask(Service.NOTIFY, WorkerHeartbeat(2, 60_000), Reply)
    assert "webhook" not in get_section(session.open("/"), "problems")


def test_age_of_a_problem_does_not_continue_its_sentence(net, session):
    report(net.mesh, replace(issue(net.mesh), **BROKEN))
    session.open("/")
    net.mesh.run(70_000)
    problems = get_section(session.open("/"), "problems")
    assert re.search(r'expires in \w+ <small class="below">First seen ', problems), problems


def test_nominated_host_is_not_offered_again_and_can_take_over_once_ready(net, session):
    assert "<option>nas</option>" in session.open("/continuity")
    net.atlas.ask(Service.CONSOLE, NominateStandby("nas", "ann"), Ack)
    page = session.open("/continuity")
    assert ("<option>nas</option>" in page, "To hand over" in page) == (False, False)
    net.mesh.run(10_000)
    page = get_section(session.open("/continuity"), "standbys")
    assert "certmesh standby promote</code> on nas" in page
