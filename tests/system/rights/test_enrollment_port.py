"""Check the enrollment port, and rejected mesh connections, against permissions.md.

Certificates that last a few seconds test expiry on open connections, new connections and renewal.
"""

import base64
import http.client
from collections.abc import Callable, Iterator
from typing import Any

import pytest
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec

from broker.common.clock import wall_clock_s
from broker.wire.hosts import renewal_proofs
from tests.support.mesh.in_process_broker import make_csr
from tests.support.polling import eventually
from tests.support.workers.tls_server_test_ca import TLSServerTestCA
from tests.system.rights.client import HTTPClient, tls
from tests.system.rights.mesh import (
    TICKET,
    ClientIdentity,
    Mesh,
    generate_private_key,
    make_client_tls_context,
    make_join_request_body,
)
from tests.system.rights.permission_checks import (
    assert_permissions_match_table,
    diff_routes_against_table,
    get_response_error_code,
)
from tests.system.rights.permission_tables import (
    load_documented_permission_tables,
    parse_always_denied_callers,
)
from tests.system.rights.sample_requests import format_route_label
from workers.gateway.routes import ENROLL_ROUTES, MESH_ROUTES
from workers.shared.httpserver.health import HealthHandler

JOIN, POLL, RENEW = "POST /v1/join", "GET /v1/join/{ticket}", "POST /v1/renew-expired"
OFFER = "POST /v1/bundle"
LIFETIME_S = 5
"""Long enough to open a connection on a loaded machine."""
HEALTH = HealthHandler().routes()


class EnrollmentCallers:
    """Callers with valid, invalidated and missing enrollment credentials."""

    def __init__(self, mesh: Mesh) -> None:
        self.mesh = mesh
        self.expiring, self.revoked = mesh.member(), mesh.member()
        self._patch_ca_policy(leaf_lifetime_s=LIFETIME_S, expired_grace_s=86_400)
        self.revoked, self.expiring = mesh.renewed(self.revoked), mesh.renewed(self.expiring)
        self.open = mesh.open_mutual_tls_client(mesh.atlas, self.expiring)
        assert self.open.ask("GET", "/v1/whoami").status == 200
        self._patch_ca_policy(leaf_lifetime_s=30 * 86_400)
        mesh.send_admin_request(
            "POST", f"/v1/members/{self.revoked.host}/revoke", {"reason": "lost"}
        )
        self._tickets = {"authorized": mesh.ticket(), "invalidated": mesh.ticket()}
        mesh.send_admin_request("POST", f"/v1/approvals/{self._tickets['invalidated']}/deny")
        self._used = mesh.invite()
        self._send(
            JOIN,
            make_join_request_body(self._used[0], generate_private_key(), invite=self._used[1]),
        )

    def ask(self, caller: str, row: str) -> str:
        """Send a row's request to the enrollment port and return the error code."""
        special: dict[str, Callable[[str], str]] = {
            JOIN: self._send_join_request,
            POLL: self._poll_join_request,
            RENEW: self._renew_expired_certificate,
            OFFER: self._offer_bundle,
        }
        return special[row](caller) if row in special else self._send(row)

    def wait_for_expiry(self) -> None:
        """Wait until the short-lived certificates have expired."""
        eventually(lambda: wall_clock_s() > self.expiring.issued.not_after + 1, LIFETIME_S + 5)

    def _send_join_request(self, caller: str) -> str:
        host, secret = self._used if caller == "invalidated" else self.mesh.invite()
        secret = "guessed" if caller == "anonymous" else secret
        return self._send(JOIN, make_join_request_body(host, generate_private_key(), invite=secret))

    def _poll_join_request(self, caller: str) -> str:
        if caller == "anonymous":
            return self._send(f"GET /v1/join/{self._tickets['authorized']}")
        path = f"GET /v1/join/{self._tickets[caller]}"
        return self._send(path, Authorization=f"Bearer {TICKET}")

    def _renew_expired_certificate(self, caller: str) -> str:
        self.wait_for_expiry()
        identity = self.revoked if caller == "invalidated" else self.expiring
        key = generate_private_key() if caller == "anonymous" else identity.key
        return self._send(RENEW, self._make_signed_renewal_body(identity, key))

    def _offer_bundle(self, _caller: str) -> str:
        """Anyone can fetch a signed bundle, and so offer it."""
        with self.mesh.open_enrollment_client() as client:
            bundle = client.ask("GET", "/v1/bundle").body
        return self._send(OFFER, {"bundle": base64.b64encode(bundle).decode()})

    def _make_signed_renewal_body(
        self, identity: ClientIdentity, key: ec.EllipticCurvePrivateKey
    ) -> dict[str, str]:
        csr = make_csr(identity.host, key=generate_private_key())
        mesh_id = self.mesh.send_admin_request("GET", "/v1/node")["mesh"]["mesh_id"]
        statement = renewal_proofs.build_expired_cert_statement(mesh_id, identity.issued.leaf, csr)
        parts = {
            "leaf": identity.issued.leaf,
            "csr": csr,
            "signature": key.sign(statement, ec.ECDSA(hashes.SHA256())),
        }
        return {name: base64.b64encode(part).decode() for name, part in parts.items()}

    def _send(self, row: str, body: Any = None, **headers: str) -> str:
        with self.mesh.open_enrollment_client() as client:
            method, path = row.split()
            return get_response_error_code(client.ask(method, path, body, **headers))

    def _patch_ca_policy(self, **patch: int) -> None:
        self.mesh.send_admin_request("PUT", "/v1/ca/policy", {"patch": patch})


@pytest.fixture(scope="module")
def enrollment_callers() -> Iterator[EnrollmentCallers]:
    with Mesh.create() as mesh:
        callers = EnrollmentCallers(mesh)
        with callers.open:
            yield callers


@pytest.mark.long
def test_expired_certificate_is_denied_on_open_connection(
    enrollment_callers: EnrollmentCallers,
) -> None:
    expected = parse_always_denied_callers()["mesh port", "expires while connected"]
    enrollment_callers.wait_for_expiry()
    enrollment_callers.open.auto_open = 0
    with enrollment_callers.open as client:
        for route in (*MESH_ROUTES, *HEALTH):
            assert get_response_error_code(client.ask(route.method, route.path)) == expected, (
                format_route_label(route)
            )


@pytest.mark.long
def test_mesh_port_rejects_missing_foreign_and_expired_certificates(
    enrollment_callers: EnrollmentCallers,
) -> None:
    mesh = enrollment_callers.mesh
    anonymous, foreign = (
        make_client_tls_context(mesh.primary.issued.root),
        make_client_tls_context(mesh.primary.issued.root),
    )
    pair = TLSServerTestCA().issue_leaf("atlas")
    file = mesh.atlas.paths.home / "foreign.pem"
    file.write_bytes(pair.key + pair.chain)
    foreign.load_cert_chain(file)
    enrollment_callers.wait_for_expiry()
    contexts = {
        "no certificate": anonymous,
        "another CA": foreign,
        "expired": enrollment_callers.expiring.context,
    }
    assert parse_always_denied_callers().items() >= {
        (("mesh port", who), "no connection") for who in contexts
    }
    for who, context in contexts.items():
        client = HTTPClient(tls(mesh.atlas.mesh, context, "atlas.home.internal"))
        with client, pytest.raises((OSError, http.client.HTTPException)):
            assert client.ask("GET", "/healthz").status == 0, who


@pytest.mark.long
def test_enrollment_port_permissions_match_table(enrollment_callers: EnrollmentCallers) -> None:
    table = load_documented_permission_tables()["Enrollment port"]
    assert diff_routes_against_table(
        table, [format_route_label(route) for route in (*ENROLL_ROUTES, *HEALTH)]
    ) == (
        [],
        [],
    )
    assert_permissions_match_table(table, enrollment_callers.ask)
