"""The audit log names each entry's subject, and its search finds what it shows."""

import html
import json
import re
from urllib.parse import urlencode

import pytest

from broker.cli.api.client import APIClient
from broker.common.errors import MeshError, UnavailableError
from broker.wire.certificates.guests import IssueServiceCertificate
from broker.wire.cluster.audit import AuditView
from broker.wire.codec import encode_journal_record
from broker.wire.hosts.approval import ApprovalListView, ApprovalView, DecideApproval, ListApprovals
from broker.wire.hosts.renewal import RenewalAnswer
from broker.wire.hosts.roster import RevocationAnswer, RevokeMember
from broker.wire.ids import Service
from broker.wire.journal import facts
from broker.wire.journal.records.failover import THEFT_STEP_RULE, ConflictSide, RecordOrigin
from tests.support.mesh.in_process_broker import make_csr
from tests.support.pages.site_mesh import Session, run_site_mesh

pytestmark = pytest.mark.long
ID = "cd" * 16


@pytest.fixture
def net(make_mesh):
    with run_site_mesh(make_mesh) as running:
        yield running


@pytest.fixture
def admin(net):
    return Session(net.create_login_url("admin"))


def list_rows(session, **query):
    """Return the text of the page's rows without their times, by entry number."""
    page = session.open(f"/audit?{urlencode(query)}")
    rows = (re.findall(r"<td[^>]*>(.*?)</td>", row) for row in page.split("<tr>"))
    return {
        int(cells[0]): html.unescape(re.sub("<[^>]*>", "", " ".join(cells[2:])))
        for cells in rows
        if len(cells) == 5
    }


def ask_for_wiki(net):
    request = IssueServiceCertificate(
        label="wiki", csr=make_csr("wiki"), peer=net.mesh["nas"].peer, names=("docs.home.arpa",)
    )
    with pytest.raises(MeshError):
        net.atlas.ask(Service.GATEWAY, request, RenewalAnswer)


def decide_wiki(net, *, approve):
    ask_for_wiki(net)
    (asked,) = net.atlas.ask(Service.CONSOLE, ListApprovals("pending"), ApprovalListView).approvals
    decision = DecideApproval(asked.approval_id, approve, "Σοφία", "", method=asked.method)
    net.atlas.ask(Service.CONSOLE, decision, ApprovalView)
    return decision


def append(net, *records):
    ledger = net.atlas.broker.ledger
    ledger.begin()
    for record in records:
        ledger.append(record, actor="ann", now=1_800_000_000)
    ledger.commit()


def test_search_finds_every_entry_that_shows_a_word(net, admin):
    decide_wiki(net, approve=True)
    net.atlas.ask(Service.CONSOLE, RevokeMember("nas", "sold", "ann"), RevocationAnswer)
    rows = list_rows(admin)
    assert any("issued to nas" in text for text in rows.values())
    for word in {word for text in rows.values() for word in text.split()}:
        showing = {number for number, text in rows.items() if word in text}
        assert showing <= set(list_rows(admin, about=word)), word
    assert not list_rows(admin, about="nas zebra")


@pytest.mark.parametrize(("approve", "event"), [(True, "granted"), (False, "denied")])
def test_decision_names_its_host_and_service(net, admin, approve, event):
    decide_wiki(net, approve=approve)
    for word in ("wiki", "NAS", "wiki@nas", "docs.home.arpa"):
        request, decision = sorted(list_rows(admin, about=word, event="approval").items())
        assert request[1].endswith("approval.pending")
        assert decision[1].endswith(f"approval.{event}")
        assert "wiki@nas" in decision[1]


def test_search_ignores_case_and_accents_and_keeps_the_typed_words(net, admin):
    decide_wiki(net, approve=False)
    assert len(list_rows(admin, about="ΣΟΦΙΑ")) == len(list_rows(admin, by="σοφια")) == 1
    assert 'value="ΣΟΦΙΑ"' in admin.open("/audit?" + urlencode({"about": "ΣΟΦΙΑ"}))


def test_rejections_name_their_subject_and_show_no_code(net, admin):
    decision = decide_wiki(net, approve=False)
    ask_for_wiki(net)
    again = DecideApproval(decision.approval_id, True, "ben", "")
    with pytest.raises(MeshError):
        net.atlas.ask(Service.CONSOLE, again, ApprovalView)
    rows = list_rows(admin, about="wiki", event="action.refused")
    assert len(rows) == 2
    feed = admin.open("/").partition('<ol class="feed">')[2].partition("</ol>")[0]
    assert "rejected" in feed
    for text in (*rows.values(), feed):
        assert not re.search("approval_denied|certify-service|decide-approval", text)


def test_entries_with_only_an_id_name_their_subject(net, admin):
    net.add_sites(photos=443)
    nas = net.atlas.broker.ledger.member_by_host("nas").member_id
    photos = net.atlas.broker.ledger.find_service(nas, "photos").guest_id
    origin = RecordOrigin(1, 9, "birch", "ab", 1_800_000_000, "ben", "ab")
    renewal = encode_journal_record(facts.RenewalRequested(nas, "ab"))
    stolen = ConflictSide("atlas", member_id=nas)
    append(
        net,
        facts.InviteCreated("a1", "kitchen", (), 1_900_000_000),
        facts.InviteRevoked("a1"),
        facts.ACMEAccountBoundToGuest("b2", "ee", "{}", photos, "10.0.0.9", "certbot"),
        facts.OrderPlaced("c3", "b2", ("x.local",), 1_900_000_000, 1_900_000_000),
        facts.NameValidated("c3", "x.local", "http-01", "10.0.0.9"),
        facts.AccountDeactivated("b2"),
        facts.MergeConflict(ID, THEFT_STEP_RULE, "external-root", "", "", stolen),
        facts.MergeConflictReviewed(ID),
        facts.RecordMergedFromFormerPrimary(origin, "certificate.renewal_requested", renewal),
    )
    for event, subject in {
        "invite.revoked": "kitchen",
        "guest.created": "photos@nas",
        "acme.ordered": "photos@nas",
        "acme.authorized": "photos@nas",
        "acme.account_ended": "photos@nas",
        "merge.conflict": "nas",
        "merge.reviewed": "nas",
        "merge.adopted": "a renewal of nas",
    }.items():
        (text,) = list_rows(admin, event=event, about=subject).values()
        assert subject in text


def test_api_finds_what_the_page_finds_and_the_export_has_only_stored_fields(net, admin):
    decide_wiki(net, approve=False)
    api = APIClient(net.atlas.broker.paths.api_socket, 40_000, UnavailableError("down"), "op")
    found = api.get("/v1/audit/search?about=nas", AuditView).rows
    assert [row.sequence for row in found] == sorted(list_rows(admin, about="nas"))
    assert found[-1].about.startswith("wiki@nas")
    for line in admin.open("/audit/export").splitlines():
        assert not {"about", "merged_fields"} & set(json.loads(line))
