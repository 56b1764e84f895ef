"""A link takes a key to a phone, through the real console and broker."""

import signal
import socket
from urllib.parse import urlsplit

import pytest
import requests
from cryptography.hazmat.primitives.serialization import pkcs12

from broker.cli.api.client import APIClient
from broker.cli.commands.device import phone_link
from broker.common.clock import wall_clock_s
from broker.common.errors import ConflictError, NotFoundError, UnavailableError
from broker.common.runtime.exit_codes import Exit
from broker.common.units import DAY_S
from broker.server.engine.host_reports.deployments import MemberDeployments
from broker.server.holders.guests.expiry import find_overdue_guests
from broker.wire.base import Ack
from broker.wire.certificates.deployments import DeploymentReport, HostReport
from broker.wire.certificates.guests import (
    GuestCertificateIssued,
    IssueGuestCertificate,
    RevokeGuest,
)
from broker.wire.certificates.phone_link import LINKS_PATH, CreatePhoneLinkBody, PhoneLink
from broker.wire.hosts.replacement import ServiceSetup
from broker.wire.ids import Service
from broker.wire.people.dashboard import DashboardAccess, GrantDashboardAccess
from broker.wire.revocation.site_reports import InspectionReport
from tests.support.cli.real_console import running_console
from tests.support.mesh.in_process_broker import InProcessBroker, make_csr
from tests.support.ports import reserve_ports
from workers.console.phone_links import server

pytestmark = pytest.mark.long


class Desk:
    """The operator's side."""

    def __init__(self, broker, port):
        self.broker, self.port = broker, port
        self.api = self.connect("ann")

    def connect(self, operator):
        return APIClient(self.broker.paths.api_socket, 30_000, UnavailableError("down"), operator)

    def open(self, label="phone", **fields):
        return self.api.post(LINKS_PATH, PhoneLink, CreatePhoneLinkBody(label, **fields))

    def close(self, link):
        return self.api.post(f"{LINKS_PATH}/{link.link_id}/close", PhoneLink)

    def list_states(self):
        guest = self.broker.ledger.find_active_guest_by_label("phone")
        rows = self.broker.ledger.guest_certificates(guest.guest_id, 9) if guest else ()
        return [row.state for row in rows]

    @property
    def is_listening(self):
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", self.port)) == 0


@pytest.fixture
def desk(home):
    port = reserve_ports(1)
    listen = {"enroll": "127.0.0.1:7642", "link_port": port}
    broker = InProcessBroker.create_with_new_mesh(home, listen=listen)
    with running_console(broker):
        yield Desk(broker, port)


def get(url, method="GET"):
    with requests.Session() as session:
        session.trust_env = False
        return session.request(method, url, timeout=30)


def test_file_survives_a_second_download_and_the_password_is_not_served(desk, home):
    link = desk.open(person="anna")
    with socket.create_connection(("127.0.0.1", desk.port)):  # an idle one blocks nobody
        page, first, second = (get(link.url + name) for name in ("", "phone.p12", "phone.p12"))
    assert link.password not in page.text + str(page.headers) + str(first.headers)
    assert first.content == second.content
    key, leaf, _ = pkcs12.load_key_and_certificates(first.content, link.password.encode())
    assert (f"{leaf.serial_number:x}", get(link.url + "root.crt").ok) == (link.serial, True)
    for wrong in (link.url[:-2] + "/phone.p12", link.url + "other.p12", link.url + "%ff"):
        assert get(wrong).status_code in {400, 404}
    closed = desk.close(link)
    assert (closed.sent_to, closed.password, desk.is_listening) == (("127.0.0.1",), "", False)
    assert desk.list_states() == ["active"]
    secret = key.private_numbers().private_value.to_bytes(32)
    for file in filter(lambda path: path.is_file(), home.rglob("*")):
        assert not any(one in file.read_bytes() for one in (secret, link.password.encode()))


def test_unused_renewal_leaves_the_expiry_warning(desk):
    get(desk.open().url + "phone.p12")
    later = wall_clock_s() + 350 * DAY_S
    link = desk.open(lifetime_s=700 * DAY_S)
    assert get(link.url).ok
    assert get(link.url + "phone.p12", "HEAD").ok
    desk.close(link)
    (overdue,) = find_overdue_guests(desk.broker.subsystems.node, later)
    assert "--link" in overdue.command.text
    get(desk.open(lifetime_s=700 * DAY_S).url + "phone.p12")
    assert desk.list_states() == ["active", "superseded"]
    assert find_overdue_guests(desk.broker.subsystems.node, later) == ()


def test_unused_first_certificate_is_revoked(desk):
    desk.close(desk.open())
    assert desk.list_states() == ["revoked"]


def test_link_does_not_bring_back_a_revoked_device(desk):
    get(desk.open().url + "phone.p12")
    link = desk.open()
    desk.broker.ask(Service.CONSOLE, RevokeGuest("phone", "left", "ann"), Ack)
    assert (get(link.url + "phone.p12").status_code, desk.list_states()) == (409, [])
    assert "revoked" in desk.close(link).error


def test_link_does_not_renew_another_device_that_took_the_name(desk):
    get(desk.open().url + "phone.p12")
    link = desk.open()
    desk.broker.ask(Service.CONSOLE, RevokeGuest("phone", "left", "ann"), Ack)
    namesake = IssueGuestCertificate("phone", make_csr("phone"), (), "client", 0, "csr", "ann")
    desk.broker.ask(Service.CONSOLE, namesake, GuestCertificateIssued)
    assert (get(link.url + "phone.p12").status_code, desk.list_states()) == (409, ["active"])


@pytest.mark.parametrize("fields", [{"person": "bob"}, {"use": "server"}, {"is_new_only": True}])
def test_refusal_comes_before_the_code(desk, fields):
    link = desk.open(person="anna")
    get(link.url + "phone.p12")
    desk.close(link)
    with pytest.raises(ConflictError):
        desk.open(**fields)
    assert (desk.list_states(), desk.is_listening) == (["active"], False)


def test_dashboard_certificate_is_renewed_only_by_a_new_grant(desk):
    grant = GrantDashboardAccess("phone", ("admin",), make_csr("phone"), operator="ann")
    desk.broker.ask(Service.CONSOLE, grant, DashboardAccess)
    with pytest.raises(ConflictError) as refusal:
        desk.open()
    (overdue,) = find_overdue_guests(desk.broker.subsystems.node, wall_clock_s() + 350 * DAY_S)
    assert (
        refusal.value.hint == overdue.command.text == "certmesh dashboard grant phone -o FILE.p12"
    )


def test_link_says_whether_there_is_an_earlier_certificate(desk):
    desk.close(desk.open())
    second = desk.open()
    get(second.url + "phone.p12")
    assert (second.earlier_until, desk.open().earlier_until) == (None, desk.close(second).not_after)


@pytest.mark.parametrize("number", [signal.SIGHUP, signal.SIGINT, signal.SIGTERM])
def test_second_signal_does_not_keep_the_link_open(desk, certmesh, monkeypatch, number):
    post = APIClient.post

    def signal_before_closing(api, path, *arguments):
        if path.endswith("/close"):
            signal.raise_signal(number)
        return post(api, path, *arguments)

    monkeypatch.setattr(APIClient, "post", signal_before_closing)
    monkeypatch.setattr(phone_link, "_watch", lambda *_: signal.raise_signal(number))
    assert certmesh("device", "make", "phone", "--link").status == Exit.INTERRUPTED
    assert (desk.is_listening, desk.list_states()) == (False, ["revoked"])


def test_nothing_is_issued_if_the_port_is_busy(desk):
    with socket.create_server(("127.0.0.1", desk.port)), pytest.raises(UnavailableError):
        desk.open()
    assert desk.list_states() == []


def test_closing_one_link_leaves_the_other(desk):
    first, second = desk.open(), desk.open("tablet")
    desk.close(first)
    assert (get(first.url).status_code, get(second.url).status_code) == (404, 200)
    with pytest.raises(NotFoundError):
        desk.connect("eve").get(f"{LINKS_PATH}/{second.link_id}", PhoneLink)


def test_command_ends_when_its_link_expires(desk, certmesh, monkeypatch):
    monkeypatch.setattr(server, "LINK_TTL_S", 1)
    done = certmesh("device", "make", "phone", "--link")
    assert (done.status, "nobody used" in done.out) == (Exit.ATTENTION, True)
    assert not desk.is_listening


@pytest.mark.usefixtures("desk")
def test_command_withdraws_its_link_after_a_restart(certmesh, monkeypatch):
    def forget_links(*_):
        raise NotFoundError("this link has expired")

    monkeypatch.setattr(server.PhoneLinks, "get", forget_links)
    done = certmesh("device", "make", "phone", "--link")
    assert done.status != Exit.OK
    assert "do not use the link" in done.out.splitlines()[-1]


def test_command_ends_when_its_device_is_revoked(desk, certmesh, monkeypatch):
    def revoke_once(_ctx):
        monkeypatch.setattr(phone_link, "_wait_for_enter", lambda _: pytest.fail("it still waits"))
        desk.broker.ask(Service.CONSOLE, RevokeGuest("phone", "left", "ann"), Ack)
        return False

    monkeypatch.setattr(phone_link, "_wait_for_enter", revoke_once)
    done = certmesh("device", "make", "phone", "--link")
    assert (done.status, done.out.count("revoked")) == (Exit.ATTENTION, 1)
    assert not desk.is_listening


def test_command_refuses_the_options_of_a_file(desk, certmesh):
    assert certmesh("device", "make", "phone", "--link", "-o", "a.p12").status == Exit.USAGE
    link = certmesh("--json", "device", "make", "phone", "--link").body
    assert (urlsplit(link["url"]).port, desk.is_listening) == (desk.port, True)


def test_link_reports_a_name_that_was_another_persons(desk, certmesh):
    desk.close(desk.open(person="anna"))
    desk.broker.ask(Service.CONSOLE, RevokeGuest("phone", "left", "ann"), Ack)
    link = certmesh("--json", "device", "make", "phone", "--link", "--owner", "ben").body
    assert "guest.name_reused" in [one["code"] for one in link["problems"]]


def is_root_last(url):
    page = get(url).text
    return page.index("root.mobileconfig") > page.index("phone.p12")


@pytest.mark.usefixtures("desk")
def test_operator_can_make_the_root_optional(certmesh):
    command = ("--json", "device", "make", "phone", "--link")
    assert not is_root_last(certmesh(*command).body["url"])
    assert is_root_last(certmesh(*command, "--optional-root").body["url"])
    assert certmesh("device", "make", "phone", "--optional-root").status == Exit.USAGE


@pytest.mark.parametrize(
    ("other", "is_optional"),
    [
        ({"setup": ServiceSetup(), "probes": ("postgresql://127.0.0.1:5432",)}, True),
        ({"setup": ServiceSetup(), "probes": ("tcp://127.0.0.1:443",)}, False),
        ({"setup": ServiceSetup(backend="127.0.0.1:3000")}, False),
        ({}, False),
    ],
)
def test_root_is_optional_if_all_sites_are_public(desk, other, is_optional):
    reports = (
        DeploymentReport("photos", "served", setup=ServiceSetup(backend="127.0.0.1:2283")),
        DeploymentReport("other", "served", **other),
    )
    host = HostReport(inspection=InspectionReport(public=("photos",)))
    node = desk.broker.subsystems.node
    node.deployments.store(node.membership.member_id, MemberDeployments("", reports, host=host))
    assert is_root_last(desk.open().url) == is_optional
    host = HostReport(inspection=host.inspection, check_sites=("tcp://printed.example.org:443",))
    node.deployments.store(node.membership.member_id, MemberDeployments("", reports, host=host))
    assert not is_root_last(desk.open().url)
