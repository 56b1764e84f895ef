"""The CLI and the dashboard show the same word for the same state."""

import re
from collections.abc import Iterator

import pytest
import requests
from msgspec.structs import replace

from broker.wire.certificates.guests import GetGuest, GuestsView, GuestView, ListGuests
from broker.wire.people.login import ListPeople, PeopleView, Person
from tests.support.cli.cli_runner import Certmesh
from tests.support.cli.guests import BEGAN, PHONE, PRINTER
from tests.support.pages.dashboard_test_server import RunningDashboard, run_test_dashboard_server
from tests.support.polling import PATIENCE_S

DEVICES = (
    PHONE,
    replace(PRINTER, served="foreign"),
    replace(PRINTER, label="tv", not_after=BEGAN, served="unverified"),
    replace(PRINTER, label="radio", not_after=None),
)
PEOPLE = (Person("bob", "signed-in"), Person("eve", "signed-out"), Person("kim", "key"))
HOST_VIEWS = ("host list", "host show {}", "status -v", "/members")
DEVICE_VIEWS = ("device list", "device show {}", "/guests")
PERSON_VIEWS = ("login list", "/sign-in")
CERTIFICATE_VIEWS = ("cert list --all", "/certificates")


@pytest.fixture(scope="module")
def site() -> Iterator[RunningDashboard]:
    devices = {one.label: GuestView(one, ()) for one in DEVICES}
    with run_test_dashboard_server() as running:
        running.broker.answers[ListGuests] = lambda _: GuestsView(DEVICES, len(DEVICES))
        running.broker.answers[GetGuest] = lambda request: devices[request.label]
        running.broker.answers[ListPeople] = lambda _: PeopleView(None, PEOPLE, ())
        yield running


def fetch_rows(site: RunningDashboard, path: str) -> list[str]:
    link = site.create_login_link()
    with requests.Session() as session:
        session.get(link, timeout=PATIENCE_S)
        page = session.get(link.partition("/login/")[0] + path, timeout=PATIENCE_S).text
    return [re.sub("<[^>]*>", " ", row) for row in re.findall("(?s)<tr.*?</tr>", page)]


@pytest.mark.parametrize(
    ("name", "word", "views"),
    [
        ("mail", "online", HOST_VIEWS),
        ("mail", "served", HOST_VIEWS + CERTIFICATE_VIEWS),
        ("pi-4", "stale", HOST_VIEWS + CERTIFICATE_VIEWS),
        ("laptop", "offline", HOST_VIEWS + CERTIFICATE_VIEWS),
        (PHONE.label, "active", DEVICE_VIEWS + CERTIFICATE_VIEWS),
        ("printer", "foreign", DEVICE_VIEWS + CERTIFICATE_VIEWS),
        ("tv", "expired", DEVICE_VIEWS),
        ("radio", "no certificate yet", DEVICE_VIEWS),
        ("bob", "signed in", PERSON_VIEWS),
        ("eve", "signed out", PERSON_VIEWS),
        ("kim", "signed key", PERSON_VIEWS),
    ],
)
def test_every_view_shows_the_same_word(
    name: str, word: str, views: tuple[str, ...], site: RunningDashboard, certmesh: Certmesh
) -> None:
    for view in views:
        if view.startswith("/"):
            rows = fetch_rows(site, view)
        else:
            out = certmesh("--home", str(site.paths.home), *view.format(name).split()).out
            rows = [out] if "show" in view else out.splitlines()
        assert any(name in row.split() and word in row for row in rows), (view, rows)
