"""Who the permanent HTTPS listener lets in, with a real broker and real TLS clients."""

import json
import ssl
from collections.abc import Iterator
from contextlib import closing
from http.client import HTTPSConnection
from pathlib import Path

import pytest

from broker.common.errors import ForbiddenError
from broker.wire.base import Ack, Request
from broker.wire.certificates.guests import (
    GuestCertificateIssued,
    IssueGuestCertificate,
    RevokeGuest,
)
from broker.wire.cluster.audit import AuditView, ListAudit
from broker.wire.ids import Service
from broker.wire.people.dashboard import (
    DashboardAccess,
    GrantDashboardAccess,
    WithdrawDashboardAccess,
)
from tests.support.mesh import guest_helpers
from tests.support.mesh.in_process_broker import make_csr
from tests.support.pages.permanent_dashboard import PermanentDashboard, run_permanent_dashboard
from tests.support.workers.tls_server_test_ca import TLSServerTestCA

pytestmark = pytest.mark.long


@pytest.fixture
def site(home: Path) -> Iterator[PermanentDashboard]:
    with run_permanent_dashboard(home) as running:
        yield running


def send(connection: HTTPSConnection, route: str, body: str = "", **headers: str) -> int:
    connection.request(*route.split(), body, {k.replace("_", "-"): v for k, v in headers.items()})
    response = connection.getresponse()
    response.read()
    return response.status


def visit(site: PermanentDashboard, identity: Path | None, **headers: str) -> int:
    with closing(site.connect(identity)) as connection:
        return send(connection, "GET /guests", **headers)


def issue(site: PermanentDashboard, label: str, operator: str = "ann") -> Path:
    key, is_token = guest_helpers.generate_key(), operator.startswith("token:")
    csr = make_csr(label, key=key)
    request = IssueGuestCertificate(label, csr, (), "client", 0, "csr", operator, is_token)
    return site.save(site.broker.ask(Service.CONSOLE, request, GuestCertificateIssued).issued, key)


@pytest.mark.parametrize("action", ["withdraw", "revoke guest", "revoke certificate"])
def test_access_ends_at_the_next_request_on_an_open_connection(
    site: PermanentDashboard, action: str
) -> None:
    alice = site.grant("alice", "read")
    request: Request = {
        "withdraw": WithdrawDashboardAccess("alice", operator="ann"),
        "revoke guest": RevokeGuest("alice", "lost", "ann"),
        "revoke certificate": RevokeGuest("alice", "lost", "ann", alice.stem),
    }[action]
    with closing(site.connect(alice)) as connection:
        assert send(connection, "GET /guests") == 200
        socket = connection.sock
        site.broker.ask(Service.CONSOLE, request, DashboardAccess if action == "withdraw" else Ack)
        assert send(connection, "GET /guests") == 401
        assert connection.sock is socket


def test_other_certificates_with_the_same_label_have_no_scope(site: PermanentDashboard) -> None:
    planted = issue(site, "alice", "token:ci")
    alice = site.grant("alice", "admin")
    reissued = issue(site, "alice", "token:ci")
    assert [visit(site, each) for each in (alice, planted, reissued, None)] == [200, 401, 401, 401]
    site.broker.ask(Service.CONSOLE, RevokeGuest("alice", "left", "ann"), Ack)
    assert visit(site, issue(site, "alice")) == 401
    site.grant("bob", "admin")
    with pytest.raises(ForbiddenError):
        issue(site, "bob", "token:ci")


def test_certificate_from_another_ca_fails_the_handshake(site: PermanentDashboard) -> None:
    pair, file = TLSServerTestCA().issue_leaf(), site.broker.paths.home / "foreign.pem"
    file.write_bytes(pair.key + pair.chain)
    with pytest.raises((ssl.SSLError, ConnectionError)):
        visit(site, file)


def test_other_sites_may_only_link_to_the_dashboard(site: PermanentDashboard) -> None:
    alice = site.grant("alice", "admin")
    assert visit(site, alice, Sec_Fetch_Site="cross-site", Sec_Fetch_Dest="document") == 200
    assert visit(site, alice, Sec_Fetch_Site="cross-site", Sec_Fetch_Dest="script") == 403
    assert visit(site, alice, Sec_Fetch_Site="same-site", Sec_Fetch_Dest="iframe") == 403
    assert visit(site, alice, Host=f"ca.home.internal:{site.port}") == 200
    assert visit(site, alice, Host=f"evil.example:{site.port}") == 403
    for headers in ({}, {"Origin": "null"}, {"Origin": "https://127.0.0.1:1"}):
        with closing(site.connect(alice)) as connection:
            assert send(connection, "POST /guests/alice/revoke", "reason=x", **headers) == 403
    assert visit(site, alice) == 200


def test_audit_log_names_the_person_and_a_new_scope_applies_at_once(
    site: PermanentDashboard,
) -> None:
    invite = ("POST /v1/invites", json.dumps({"host": "birch"}))
    with closing(site.connect(site.grant("alice", "read"))) as connection:
        assert send(connection, *invite, Origin=site.origin) == 403
        request = GrantDashboardAccess("alice", ("invite",), operator="ann")
        site.broker.ask(Service.CONSOLE, request, DashboardAccess)
        headers = {"Origin": site.origin, "X_Certmesh_Operator": "mallory"}
        assert send(connection, *invite, **headers) == 201
        assert send(connection, "GET /guests") == 403
    (row,) = site.broker.ask(Service.CONSOLE, ListAudit(after=-1, limit=1), AuditView).rows
    assert (row.event, row.actor) == ("invite.created", "alice (by certificate)")
