"""Every form of the dashboard, with a dashboard on which it can be submitted."""

import asyncio
from contextlib import contextmanager
from dataclasses import dataclass, field
from html.parser import HTMLParser
from typing import NamedTuple

from msgspec.structs import replace

from broker.wire.base import Ack
from broker.wire.hosts.enrollment import CreateInvite
from broker.wire.people.login import ListPeople, PeopleView, Person
from tests.support.mesh.site_lists import allow, end_person, make_device
from tests.support.pages import sample_views
from tests.support.pages.dashboard_test_server import run_test_dashboard_server
from tests.support.pages.site_mesh import run_site_mesh
from workers.console.forwarding import ForwardingClient

LONG = "x" * 1100
PEOPLE = (Person(label="ben", state="signed-in"), Person(label="eve", state="blocked"))
REASON = {"reason": "lost"}


class Case(NamedTuple):
    """`change` is the broker request that a click on `button` sends."""

    route: str
    page: str
    button: str
    change: str
    typed: dict = {}  # noqa: RUF012 (never changed)


SAMPLE_CASES = (
    Case("/", "/", "Dismiss", "DismissChecklist"),
    Case("/alerts/test", "/alerts", "Send a test alert", "SendTestNotification"),
    Case("/approvals/{id}/deny", "/approvals", "Deny", "DecideApproval", REASON),
    Case("/approvals/{id}/approve", "/", "Approve kitchen", "DecideApproval"),
    Case("/audit/verify", "/audit", "Verify the hash chain", "VerifyAudit"),
    Case("/certificate/renew", "/members/atlas", "Renew the certificate now", "ForceRenewal"),
    Case(
        "/certificates/{serial}/revoke",
        "/certificates/7a02/revoke",
        "Revoke the certificate",
        "RevokeCertificate",
        REASON,
    ),
    Case("/continuity", "/continuity", "Give it the CA key", "NominateStandby", {"host": "wiki"}),
    Case("/deployments/{name}", "/deployments/postfix@mail", "Renew now", "RequestServiceRenewal"),
    Case("/guests/{name}/revoke", "/guests/printer", "Revoke printer", "RevokeGuest", REASON),
    Case("/hooks/test", "/hooks", "Test", "StartHookTest"),
    Case("/invites", "/invites", "Create invite", "CreateInvite", {"host": "pi"}),
    Case(
        "/invites",
        "/invites",
        "Create reusable invite",
        "CreateInvite",
        {"host": "web-*", "uses": "3"},
    ),
    Case("/invites/{id}/revoke", "/invites", "Revoke", "RevokeInvite"),
    Case(
        "/invites/{id}/revoke-members",
        "/invites",
        "Revoke ci-* and its hosts for good",
        "RevokeInviteWithMembers",
    ),
    Case(
        "/members/{host}/renew",
        "/members/wiki",
        "Renew the certificate now",
        "RequestMemberRenewal",
    ),
    Case("/members/{host}/revoke", "/members/wiki", "Revoke wiki", "RevokeMember", REASON),
    Case("/people/{name}/block", "/sign-in?block=ben", "Block", "BlockPerson", REASON),
    Case("/people/{name}/unblock", "/sign-in", "Unblock", "UnblockPerson"),
    Case("/processes/{name}/restart", "/processes/heartbeat", "Restart", "RestartProcess"),
    Case("/reviews/{id}/close", "/continuity", "Mark as reviewed", "CloseMergeConflictReview"),
    Case("/settings/enrollment", "/settings", "Disable TOTP enrollment", "SetTOTPEnrollmentOpen"),
    Case("/settings/policy", "/settings/policy?leaf_lifetime=20d", "Apply policy", "SetPolicy"),
)
REAL_CASES = (
    Case("/phone", "/phone", "Show the QR code", "IssueGuestCertificate", {"person": "dora"}),
    Case("/phone/{id}", "/people/dora", "Close the link", ""),
    Case(
        "/issue",
        "/issue?format=p12&use=client",
        "Issue the certificate",
        "IssueGuestCertificate",
        {"label": "tv"},
    ),
    Case("/guests/{name}", "/guests/kiosk", "Set owner", "SetOwner", {"person": "ben"}),
    Case(
        "/members/{host}",
        "/members/nas",
        "Add the name",
        "ChangeMemberSANs",
        {"names": "files.local"},
    ),
    Case("/people/{name}", "/people/anna", "Save sites", "ChangeSites", {"sites": "wiki@nas"}),
    Case("/people/{name}/confirm", "/people/anna", "Confirm", "SetOwner"),
    Case("/people/{name}/sites", "/people/cleo/sites?asked=wiki@nas", "Let cleo in", "ChangeSites"),
    Case("/members/{host}/owner", "/members/nas", "Set owner", "SetOwner", {"person": "ben"}),
    Case("/access/end", "/access/end?name=anna", "End access", "EndAccess", REASON),
)
"""These run in this order, on one mesh."""
UNANSWERED = {
    *("DismissChecklist", "ForceRenewal", "RequestServiceRenewal", "RevokeGuest", "BlockPerson"),
    *("RevokeInviteWithMembers", "RequestMemberRenewal", "UnblockPerson"),
}
"""The sample mesh has no reply to these, and their forms read none."""


class Changes:
    """Counts the console's requests of one kind, and can refuse or delay them."""

    def __init__(self, monkeypatch):
        self.watch("")
        real_ask = ForwardingClient.ask

        async def ask(client, request, kind, **options):
            name = type(request).__name__
            if name == self.kind and not getattr(request, "dry_run", False):
                if self.refusal:
                    raise self.refusal
                self.count += 1
                await asyncio.sleep(0.05)  # so that the second click arrives meanwhile
            return Ack() if name in UNANSWERED else await real_ask(client, request, kind, **options)

        monkeypatch.setattr(ForwardingClient, "ask", ask)

    def watch(self, kind, refusal=None):
        self.kind, self.refusal, self.count = kind, refusal, 0


@contextmanager
def run_sample_dashboard():
    """Yield a login URL, and a function that restores the mesh."""
    with run_test_dashboard_server() as site:

        def reset():
            site.serve_sample_mesh(type(site.mesh)(checklist={"service": True, "trust": False}))
            site.broker.answers[ListPeople] = lambda _: PeopleView(None, PEOPLE, ())
            reusable = CreateInvite(
                secret_hash="ab" * 32, host="ci-*", sans=(), ttl_s=9000, operator="ann", uses=5
            )
            site.mesh.invites.append(replace(sample_views.invite(reusable), used=1))

        yield site.create_login_link(), reset


@contextmanager
def run_real_dashboard(make_mesh):
    with run_site_mesh(make_mesh) as net:
        net.add_sites(wiki=443)
        for label, person in (("pixel", "anna"), ("kiosk", ""), ("old", "cleo")):
            make_device(net.atlas, label, person)
        make_device(net.atlas, "ipad", "anna", own_guests_only=True)
        allow(net.atlas, "cleo", "wiki")
        end_person(net.atlas, "cleo")
        make_device(net.atlas, "new", "cleo")
        yield net.create_login_url("admin"), lambda: None


@dataclass
class Form:
    """`fields` are what a browser would submit."""

    action: str
    button: str = ""
    fields: dict = field(default_factory=dict)
    invalid: str = ""
    has_error: bool = False

    def add(self, name, value):
        self.fields.setdefault(name, []).append(value)


class _FormReader(HTMLParser):
    def __init__(self):
        super().__init__()
        self.forms = []
        self.form = self.element = self.name = None

    def handle_starttag(self, tag, attrs):
        found = dict(attrs)
        self.element = tag
        if tag == "form":
            self.form = Form(found.get("action", ""))
            self.forms.append(self.form)
        if self.form is None:
            return
        self.name = found.get("name", self.name)
        self.form.has_error |= found.get("id") == "error" and "hidden" not in found
        if "aria-invalid" in found and "autofocus" in found:
            self.form.invalid = self.name
        if tag == "option" and ("selected" in found or self.name not in self.form.fields):
            self.form.fields[self.name] = [found.get("value")]
        is_unchecked = found.get("type") == "checkbox" and "checked" not in found
        if tag in {"input", "button"} and "name" in found and not is_unchecked:
            self.form.add(self.name, found.get("value", ""))

    def handle_data(self, data):
        if self.form is None:
            return
        if self.element == "button":
            self.form.button += data
        elif self.element == "textarea":
            self.form.add(self.name, data)
        elif self.element == "option" and self.form.fields[self.name] == [None]:
            self.form.fields[self.name] = [data]

    def handle_endtag(self, tag):
        self.element = None
        if tag == "form":
            self.form = None


def find_form(page, button):
    reader = _FormReader()
    reader.feed(page)
    found = [form for form in reader.forms if form.button == button]
    assert found, (button, [form.button for form in reader.forms])
    return found[0]
