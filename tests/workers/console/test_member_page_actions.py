"""Adding a name and renewing on a host's page, and the overview's dates, with a real broker."""

import re
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from broker.wire.certificates.guests import GuestCertificateIssued, IssueGuestCertificate
from broker.wire.cluster.failover import PromoteNode, PromotionAnswer
from broker.wire.hosts.enrollment import CreateInvite, InviteView, JoinAnswer
from broker.wire.ids import Service
from broker.wire.journal.facts import StandbyReady, StandbyRemoved
from broker.wire.people.ssh import SignSSHUserKey, SSHUserCertificate
from tests.support.mesh.in_process_broker import make_csr, make_join_request
from tests.support.mesh.ssh_helpers import make_ssh_public_key
from tests.support.pages.permanent_dashboard import PermanentDashboard, run_permanent_dashboard
from workers.console.dashboard_auth import hash_token

pytestmark = pytest.mark.long
DAY_S = 86_400


@pytest.fixture
def site(home: Path) -> Iterator[PermanentDashboard]:
    with run_permanent_dashboard(home) as running:
        invite = CreateInvite(hash_token("secret"), "birch", (), 3_600, "ann")
        running.broker.ask(Service.CONSOLE, invite, InviteView)
        join = make_join_request("birch", make_csr("birch"), invite_secret="secret")
        running.broker.ask(Service.GATEWAY, join, JoinAnswer)
        yield running


def fetch(site: PermanentDashboard, identity: Path, route: str, body: str = "") -> tuple[int, str]:
    with closing(site.connect(identity)) as connection:
        connection.request(*route.split(), body, {"Origin": site.origin})
        response = connection.getresponse()
        return response.status, response.read().decode()


def test_refused_name_stays_in_the_form_and_a_valid_one_is_added(site: PermanentDashboard) -> None:
    alice = site.grant("alice", "admin")
    status, page = fetch(site, alice, "POST /members/birch", "names=bank.example.com")
    assert (400 <= status < 500, 'value="bank.example.com"' in page) == (True, True)
    assert fetch(site, alice, "POST /members/birch", "names=+")[0] == 400
    assert fetch(site, alice, "POST /members/birch", "names=wiki.home.internal")[0] == 200
    assert site.broker.ledger.member_by_host("birch").sans[-1] == "wiki.home.internal"


def test_renew_button_makes_another_host_due(site: PermanentDashboard) -> None:
    alice, action = site.grant("alice", "admin"), "/members/birch/renew"
    assert action in fetch(site, alice, "GET /members/birch")[1]
    assert fetch(site, alice, f"POST {action}")[0] == 303
    assert action not in fetch(site, alice, "GET /members/birch")[1]
    assert fetch(site, alice, f"POST {action}")[0] == 409
    assert site.broker.ledger.find_corrupt_derived_tables() == ()


def test_overview_lists_only_manual_renewals_earliest_first(site: PermanentDashboard) -> None:
    alice = site.grant("alice", "read")
    names, csr = ("printer.home.arpa",), make_csr("printer")
    printer = IssueGuestCertificate("printer", csr, names, None, 9 * DAY_S, "csr", "ann")
    site.broker.ask(Service.CONSOLE, printer, GuestCertificateIssued)
    bob = SignSSHUserKey("bob", make_ssh_public_key(), ("admins",), 90 * DAY_S, "ann")
    site.broker.ask(Service.CONSOLE, bob, SSHUserCertificate)
    visitor = SignSSHUserKey("visitor", make_ssh_public_key(), ("web",), 8 * 3_600, "ann")
    site.broker.ask(Service.CONSOLE, visitor, SSHUserCertificate)
    section = fetch(site, alice, "GET /")[1].partition('id="upcoming"')[2].partition("</ol>")[0]
    assert re.findall(r">([^<]+)</a>", section) == ["printer", "bob", "alice", "Root CA"]
    assert section.count('class="warn"') == 1
    assert "admins" in fetch(site, alice, "GET /ssh")[1]
    assert fetch(site, alice, "GET /alerts")[0] == 200


def test_revoked_hosts_page_names_its_reusable_invite(site: PermanentDashboard) -> None:
    invite = CreateInvite(hash_token("shared"), "web-*", (), 3_600, "ann", uses=2)
    site.broker.ask(Service.CONSOLE, invite, InviteView)
    join = make_join_request("web-1", make_csr("web-1"), invite_secret="shared")
    site.broker.ask(Service.GATEWAY, join, JoinAnswer)
    alice = site.grant("alice", "admin")
    assert fetch(site, alice, "POST /members/web-1/revoke")[0] == 303
    assert "revoke the invite for web-*" in fetch(site, alice, "GET /members/web-1")[1]


def test_only_an_admin_names_an_invites_owner(site: PermanentDashboard) -> None:
    alice, field = site.grant("alice", "admin"), 'name="person"'
    bob = site.grant("bob", "invite")
    assert field not in fetch(site, bob, "GET /invites")[1]
    assert fetch(site, bob, "POST /invites", "host=laptop&person=anna")[0] == 403
    assert fetch(site, bob, "POST /invites", "host=pi&person=")[0] == 201
    assert field in fetch(site, alice, "GET /invites")[1]
    assert "belong to anna" in fetch(site, alice, "POST /invites", "host=laptop&person=anna")[1]
    assert "for anna" in fetch(site, alice, "GET /invites")[1]


def test_former_standbys_page_offers_to_report_a_theft(site: PermanentDashboard) -> None:
    alice, field = site.grant("alice", "admin"), 'name="stolen" value="true"'
    assert field not in fetch(site, alice, "GET /members/birch")[1]
    member_id = site.broker.ledger.member_by_host("birch").member_id
    records = (StandbyReady(member_id, "birch"), StandbyRemoved(member_id, "birch", ""))
    site.broker.dispatch_request_batch([], lambda batch: [batch.append(r, "ann") for r in records])
    for form in ("reason=retired", "stolen=true"):
        assert field in fetch(site, alice, "GET /members/birch")[1]
        assert "ca slot add passphrase" not in fetch(site, alice, "GET /")[1]
        assert fetch(site, alice, "POST /members/birch/revoke", form)[0] == 303
    assert "ca slot add passphrase" in fetch(site, alice, "GET /")[1]


def test_pages_warn_of_a_change_that_no_standby_has_stored(site: PermanentDashboard) -> None:
    alice, warning = site.grant("alice", "admin"), "has stored the change"
    assert warning not in fetch(site, alice, "POST /invites", "host=cedar")[1]
    ready = StandbyReady(site.broker.ledger.member_by_host("birch").member_id, "birch")
    site.broker.dispatch_request_batch([], lambda batch: batch.append(ready, "ann"))
    site.broker.ask(Service.CONSOLE, PromoteNode("ann"), PromotionAnswer)
    assert warning not in fetch(site, alice, "GET /invites")[1]
    assert warning in fetch(site, alice, "POST /invites", "host=dune")[1]
    assert warning in fetch(site, alice, "GET /invites")[1]
