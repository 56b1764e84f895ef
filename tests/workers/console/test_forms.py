"""A form is safe to submit twice, keeps what was typed, and changes only what was changed."""

import html
import re
from concurrent.futures import ThreadPoolExecutor
from unittest.mock import Mock

import pytest
import requests
from msgspec.structs import replace

from broker.common.errors import ConflictError, NameNotAllowedError
from broker.common.settings.sections import Settings
from broker.wire.hosts.approval import DecideApproval
from broker.wire.hosts.enrollment import CreateInvite
from broker.wire.people.tokens import AuthenticateAPIToken
from tests.support.pages import every_form, sample_views
from tests.support.pages.dashboard_test_server import run_test_dashboard_server
from tests.support.pages.every_form import LONG, REAL_CASES, SAMPLE_CASES, Changes, find_form
from tests.support.pages.site_mesh import Session, run_site_mesh
from tests.support.polling import eventually
from workers.console.service import build_admin_api_routes
from workers.console.sessions import SessionStore
from workers.console.site import submissions
from workers.console.site.service import DashboardSite

pytestmark = pytest.mark.long
INVITE = "Create invite"


class Browser:
    def __init__(self, login_url):
        self.origin = login_url.partition("/login")[0]
        welcome = requests.get(login_url, timeout=40)
        self.cookies = welcome.cookies
        self.key = re.search(r'name="browser-key" content="(.*?)"', welcome.text)[1]

    def get(self, path, **query):
        return requests.get(self.origin + path, query, cookies=self.cookies, timeout=40)

    def fill(self, path, button, **typed):
        form = find_form(self.get(path).text, button)
        form.action = form.action or path
        form.fields |= {name: [text] for name, text in typed.items()}
        if "browser_key" in form.fields:
            form.fields["browser_key"] = [self.key]
        return form

    def post(self, form, **changed):
        fields = form.fields | changed
        sent = {"cookies": self.cookies, "headers": {"Origin": self.origin}}
        return requests.post(self.origin + form.action, fields, timeout=40, **sent)


@pytest.fixture
def site():
    with run_test_dashboard_server() as running:
        yield running


@pytest.fixture
def admin(site):
    return Browser(site.create_login_link())


def read_secret(response):
    return re.search(r"cm1:[\w-]+", response.text)[0]


def read_error(page):
    return html.unescape(re.search(r'<div id="error".*?</div>', page, re.DOTALL)[0])


def test_cases_cover_every_form(site):
    api = build_admin_api_routes(Settings(), site.paths)
    routes = DashboardSite(SessionStore(), Settings(), site.paths, api, Mock(), Mock()).routes()
    covered = {case.route for case in (*SAMPLE_CASES, *REAL_CASES)}
    assert {route.path for route in routes if route.method == "POST"} == {*covered, "/logout"}


def check_form(browser, changes, case):
    form = browser.fill(case.page, case.button, **case.typed)
    for name in case.typed.keys() - {"sites"}:
        wrong = browser.post(form, **{name: LONG})
        shown = find_form(wrong.text, case.button)
        assert (wrong.status_code, shown.invalid, shown.has_error) == (400, name, True), case
        assert "`" not in read_error(wrong.text), case
        assert shown.fields[name] == [LONG] or case.route == "/continuity", case
    if case.change:
        changes.watch(case.change, ConflictError("the CA says no"))
        refused = browser.post(form)
        shown = find_form(refused.text, case.button)
        assert (refused.status_code, shown.has_error) == (409, True), case
        assert refused.text.count("the CA says no") == 1, case
        assert (shown.action or form.action) == form.action, case
        assert all(shown.fields[name] == [text] for name, text in case.typed.items()), case
    changes.watch(case.change)
    with ThreadPoolExecutor(2) as pool:
        results = [*pool.map(browser.post, (form, form)), browser.post(form)]
    seen = {(one.ok, one.url, *re.findall(r"<h1>.*?</h1>", one.text)) for one in results}
    assert (len(seen), results[0].ok, changes.count) == (1, True, bool(case.change)), (case, seen)


@pytest.mark.parametrize("is_real", [False, True])
def test_every_form_takes_wrong_input_a_refusal_and_a_double_click(make_mesh, monkeypatch, is_real):
    changes = Changes(monkeypatch)
    run = every_form.run_real_dashboard(make_mesh) if is_real else every_form.run_sample_dashboard()
    with run as (login_url, reset):
        browser = Browser(login_url)
        for case in REAL_CASES if is_real else SAMPLE_CASES:
            reset()
            check_form(browser, changes, case)


def test_only_the_same_login_sees_a_secret_again(site, admin):
    form = admin.fill("/invites", INVITE, host="pi")
    first = read_secret(admin.post(form))
    assert read_secret(admin.post(form)) == first
    assert read_secret(Browser(site.create_login_link()).post(form)) != first


def test_changed_form_is_a_new_submission_and_keeps_the_first_result(site, admin):
    form = admin.fill("/invites", INVITE, host="pi")
    first = read_secret(admin.post(form))
    assert read_secret(admin.post(form, host="tv")) != first
    assert read_secret(admin.post(form)) == first
    assert [invite.host for invite in site.mesh.invites] == ["pi", "tv"]


def test_form_works_again_after_it_was_undone(site, admin):
    disable = admin.fill("/settings", "Disable TOTP enrollment")
    admin.post(disable)
    admin.post(admin.fill("/settings", "Enable TOTP enrollment"))
    admin.post(disable)
    assert not site.mesh.is_open


@pytest.mark.parametrize(("limit", "value"), [("PAGE_KEPT_S", 0.0), ("RESULTS_MAX", 1)])
def test_forgotten_result_is_not_made_again_unasked(site, admin, monkeypatch, limit, value):
    monkeypatch.setattr(submissions, limit, value)
    form = admin.fill("/invites", INVITE, host="pi")
    admin.post(form)
    admin.post(form, host="tv")
    eventually(lambda: admin.post(form).status_code == 409)
    assert len(site.mesh.invites) == 2
    assert admin.post(find_form(admin.post(form).text, INVITE)).status_code == 201


def test_form_from_before_a_restart_is_confirmed_first(site, admin):
    asked = admin.post(admin.fill("/invites", INVITE, host="pi", form_token="earlier"))
    assert (asked.status_code, site.mesh.invites) == (409, [])
    assert admin.post(find_form(asked.text, INVITE)).status_code == 201


def test_refused_form_shows_no_page_beyond_the_scope(site):
    inviter = Browser(site.create_login_link("invite"))
    form = inviter.fill("/invites", INVITE, host=LONG, form_page="/settings")
    refused = inviter.post(form)
    assert (refused.status_code, "API tokens" in refused.text) == (400, False)


def test_typed_text_stays_text_and_a_private_key_is_not_sent_back(admin):
    text = '"><script>\\1 </form>'
    form = admin.fill("/invites", INVITE, host=LONG, sans=text, ttl_s="86400", rejoin="true")
    page = admin.post(form, person="BEGIN PRIVATE KEY").text
    fields = find_form(page, INVITE).fields
    assert (fields["sans"], fields["ttl_s"], fields["rejoin"]) == ([text], ["86400"], ["true"])
    assert ("<script>" in page, "PRIVATE KEY" in page) == (False, False)


def test_api_token_cannot_name_an_owner_through_the_invite_form(site, admin):
    token = replace(sample_views.token(), scopes=("admin",))
    site.broker.answers[AuthenticateAPIToken] = lambda _: token
    headers = {"Authorization": "Bearer cmt_" + "a" * 43}
    fields = {"host": "pi", "person": "anna"}
    response = requests.post(f"{admin.origin}/invites", fields, headers=headers, timeout=40)
    assert (response.status_code, site.broker.received_requests(CreateInvite)) == (403, [])


def test_refused_invite_points_at_its_field_and_its_box(make_mesh):
    with run_site_mesh(make_mesh) as net:
        admin = Session(net.create_login_url("admin"))
        for status, field, typed in (
            (403, "host", {"host": "Bad Name", "sans": ""}),
            (403, "sans", {"host": "bank", "sans": "pi.local bank.example.com"}),
            (409, "host", {"host": "nas", "sans": ""}),
        ):
            page = admin.open("/invites", status, **typed)
            form = find_form(page, INVITE)
            assert (form.invalid, form.fields[field]) == (field, [typed[field]])
        assert "--rejoin" not in page
        assert f"> {re.search('“(.*)”', read_error(page))[1]}</label>" in page
        admin.open("/invites", 201, **form.fields | {"rejoin": "true"})


def test_approval_of_a_shared_name_points_at_its_box(site, admin):
    def refuse(_request):
        raise NameNotAllowedError("nas has it", hint="repeat the command with --share; or move it")

    site.mesh.approvals[0] = replace(site.mesh.approvals[0], method="service")
    site.broker.answers[DecideApproval] = refuse
    page = admin.post(admin.fill("/approvals", "Approve kitchen")).text
    box = re.search("“(.*)”; or move it", read_error(page))[1]
    assert ("--share" in page, f"> {box}</label>" in page) == (False, True)


def test_other_forms_keep_their_target_on_a_refused_page(admin):
    path = "/deployments/postfix@mail"
    form = admin.fill("/guests/printer", "Revoke printer", reason=LONG, form_page=path)
    assert find_form(admin.post(form).text, "Renew now").action == path


def test_policy_form_keeps_what_others_changed_meanwhile(site, admin):
    def add_name(name, **changes):
        names = (*site.mesh.policy.names, name)
        site.mesh.policy = replace(site.mesh.policy, names=names, **changes)

    before = site.mesh.policy
    fields = admin.fill("/settings/policy", "Preview changes").fields
    add_name("*.second.test", wildcards=not before.wildcards)
    fields |= {"outage_budget": "3d", "names": fields["names"][0] + "*.mine.test"}
    preview = admin.get("/settings/policy", **fields)
    add_name("*.third.test")
    assert admin.post(find_form(preview.text, "Apply policy")).ok
    names = (*before.names, "*.second.test", "*.third.test", "*.mine.test")
    expected = {"wildcards": not before.wildcards, "outage_budget_s": 3 * 86_400, "names": names}
    assert site.mesh.policy == replace(before, **expected)


def test_policy_error_is_beside_its_field(admin):
    page = admin.get("/settings/policy", leaf_lifetime="20d", outage_budget="soon").text
    form = find_form(page, "Preview changes")
    assert (form.invalid, form.has_error) == ("outage_budget", True)
    assert (form.fields["leaf_lifetime"], form.fields["outage_budget"]) == (["20d"], ["soon"])
