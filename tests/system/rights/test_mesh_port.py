"""Check the mutual TLS port of each role against permissions.md."""

import base64
import secrets
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from typing import Any

import pytest

from broker.common.runtime.zmq_curve_keys import generate_key_pair
from broker.server.cluster.replication.logic.pages import pack_unreplicated_entries
from broker.wire.cluster.replication import UnreplicatedEntryBatch
from tests.support.mesh.ssh_helpers import make_ssh_public_key
from tests.system.rights.client import LOOPBACK, ConnectionCache
from tests.system.rights.mesh import (
    ClientIdentity,
    Mesh,
    generate_private_key,
    make_base64_csr,
    make_heartbeat_body,
    make_standby_accept_body,
)
from tests.system.rights.node import Node
from tests.system.rights.permission_checks import (
    Sender,
    assert_permissions_match_table,
    diff_routes_against_table,
    get_response_error_code,
)
from tests.system.rights.permission_tables import load_documented_permission_tables
from tests.system.rights.sample_requests import format_route_label
from tests.system.rights.sync import sync_node_with_primary
from workers.gateway.routes import MESH_ROUTES
from workers.shared.httpserver.health import HealthHandler

OTHER_SOURCE = "127.0.0.77"
"""A second source address, to check that a copied certificate has the same permissions."""
LEAVE = "POST /v1/leave"
CALLERS = ("member", "renamed", "superseded", "removed", "revoked", "standby", "outranked")
LEAVERS = ("member", "renamed", "removed")
WORKER = "POST /v1/worker"
ROUTES = {format_route_label(route): route for route in (*MESH_ROUTES, *HealthHandler().routes())}


class MeshCallers:
    """All kinds of callers that have a mesh certificate."""

    def __init__(self, mesh: Mesh) -> None:
        self.mesh, self.last = mesh, ConnectionCache()
        home = mesh.atlas.paths.home.parent
        self.oak, self.elm = Node(home / "oak", "oak"), Node(home / "elm", "elm")
        self._cards = {"primary": mesh.primary}
        for caller in CALLERS:
            self._cards[caller] = self._create_identity_for_caller_kind(caller)

    def get_caller_identity(self, caller: str) -> ClientIdentity:
        """Return a caller's certificate and key."""
        return self._cards[caller]

    def make_request_sender(self, node: Node, source: str) -> Sender:
        """Return a function that sends requests to a node's mesh port from `source`."""

        def ask(caller: str, row: str) -> str:
            identity = self.get_caller_identity(caller)
            if row == LEAVE and node is self.mesh.atlas and caller in LEAVERS:
                # Leaving revokes the caller, so use a new one.
                identity = self._create_identity_for_caller_kind(caller)
            return self._send_for_error_code(node, identity, row, source)

        return ask

    def make_sender_that_nominates_caller(self, source: str) -> Sender:
        """Return a sender that first makes the caller a remote worker or standby nominee."""

        def ask(caller: str, row: str) -> str:
            identity, order = self.get_caller_identity(caller), self.mesh.send_admin_request
            if row == WORKER:
                order("POST", "/v1/remote-workers", {"host": identity.host})
                code = self._send_for_error_code(self.mesh.atlas, identity, row, source)
                order("POST", f"/v1/remote-workers/{identity.host}/revoke")
                return code
            order("POST", f"/v1/standbys/{identity.host}")
            code = self._send_for_error_code(self.mesh.atlas, identity, row, source)
            order("DELETE", f"/v1/standbys/{identity.host}")
            return code

        return ask

    def _create_identity_for_caller_kind(self, caller: str) -> ClientIdentity:
        identity: ClientIdentity = getattr(self.mesh, caller)()
        return identity

    def _send_for_error_code(
        self, node: Node, identity: ClientIdentity, row: str, source: str
    ) -> str:
        route, who = ROUTES[row], (node.host, identity.issued.serial, source)
        client = self.last.get(
            who, lambda: self.mesh.open_mutual_tls_client(node, identity, source)
        )
        return get_response_error_code(
            client.ask(route.method, route.path, _make_request_body(self.mesh, identity, row))
        )


@pytest.fixture(scope="module")
def mesh_callers() -> Iterator[MeshCallers]:
    """Provide a shared mesh with a running member (oak) and standby (elm)."""
    with Mesh.create() as mesh, ExitStack() as stack:
        callers = MeshCallers(mesh)
        stack.callback(callers.last.close)
        for node in (callers.oak, callers.elm):
            identity = mesh.enroll(node, node.host)
            stack.enter_context(node.running())
            if node is callers.elm:
                mesh.send_admin_request("POST", f"/v1/standbys/{node.host}")
            sync_node_with_primary(mesh, node, identity)
        yield callers


@pytest.mark.long
def test_primary_mesh_port_permissions_match_table(mesh_callers: MeshCallers) -> None:
    table = load_documented_permission_tables()["Mesh port of the primary"]
    assert diff_routes_against_table(table, ROUTES) == ([], [])
    for source in (LOOPBACK, OTHER_SOURCE):
        assert_permissions_match_table(
            table,
            mesh_callers.make_request_sender(mesh_callers.mesh.atlas, source),
            mesh_callers.make_sender_that_nominates_caller(source),
        )


@pytest.mark.long
def test_member_mesh_port_permissions_match_table(mesh_callers: MeshCallers) -> None:
    table = load_documented_permission_tables()["Mesh port of a member"]
    assert diff_routes_against_table(table, ROUTES) == ([], [])
    for source in (LOOPBACK, OTHER_SOURCE):
        assert_permissions_match_table(
            table, mesh_callers.make_request_sender(mesh_callers.oak, source)
        )


@pytest.mark.long
def test_standby_mesh_port_permissions_match_table(mesh_callers: MeshCallers) -> None:
    table = load_documented_permission_tables()["Mesh port of a standby"]
    assert diff_routes_against_table(table, ROUTES) == ([], [])
    for source in (LOOPBACK, OTHER_SOURCE):
        assert_permissions_match_table(
            table, mesh_callers.make_request_sender(mesh_callers.elm, source)
        )


@pytest.mark.long
def test_member_cannot_use_another_members_name_serial_or_key_share(
    mesh_callers: MeshCallers,
) -> None:
    mesh, own, other = (
        mesh_callers.mesh,
        mesh_callers.get_caller_identity("member"),
        mesh_callers.get_caller_identity("removed"),
    )
    with mesh.open_mutual_tls_client(mesh.atlas, own) as client:
        assert client.ask("GET", "/v1/whoami").json["host"] == own.host
        renewal = client.ask(
            "POST", "/v1/renew", {"csr": make_base64_csr(other.name, generate_private_key())}
        )
        assert get_response_error_code(renewal) == "csr_rejected"
        report = {"serial": other.issued.serial, "state": "installed"}
        assert get_response_error_code(client.ask("POST", "/v1/installed", report)) == "not_found"
    owner, attacker = (
        mesh_callers.get_caller_identity("standby"),
        mesh_callers.get_caller_identity("outranked"),
    )
    key_share = _make_request_body(mesh, owner, "POST /v1/unlock/keep")
    for node in (mesh.atlas, mesh_callers.oak, mesh_callers.elm):
        with mesh.open_mutual_tls_client(node, owner) as client:
            assert client.ask("POST", "/v1/unlock/keep", key_share).status == 200
        with mesh.open_mutual_tls_client(node, attacker) as client:
            response = client.ask("POST", "/v1/unlock/ask", {"slot_id": key_share["slot_id"]})
            assert get_response_error_code(response) == "not_a_member"


def test_member_claiming_to_be_primary_is_ignored_and_told_the_real_primary(
    mesh_callers: MeshCallers,
) -> None:
    """The caller may be a former primary that was removed while offline."""
    mesh, identity = mesh_callers.mesh, mesh_callers.get_caller_identity("member")
    claim = {**_make_role_report(identity.name, 99), "role": "primary", "serving": True}
    with mesh.open_mutual_tls_client(mesh.atlas, identity) as client:
        response = client.ask("POST", "/v1/hello", {"claim": claim})
    assert response.json["claim"]["host"] == "atlas"
    node = mesh.send_admin_request("GET", "/v1/node")
    assert (node["role"], node["term"]) == ("primary", mesh.term)


def _make_request_body(mesh: Mesh, identity: ClientIdentity, row: str) -> Any:
    """Return a valid request body for this route and caller."""
    term, slot = identity.term or mesh.term, identity.issued.serial[:16]
    bodies: dict[str, Callable[[], Any]] = {
        "POST /v1/renew": lambda: {"csr": make_base64_csr(identity.name, generate_private_key())},
        "POST /v1/listed": lambda: {"csr": make_base64_csr(identity.name, generate_private_key())},
        "POST /v1/services/{name}/renew": lambda: {
            "csr": make_base64_csr("wiki", generate_private_key())
        },
        "POST /v1/services/{name}/release": lambda: {"names": ["other.home.arpa"]},
        "POST /v1/services/{name}/release/dry-run": lambda: {"names": ["other.home.arpa"]},
        "POST /v1/services/{name}/list": lambda: {"dry_run": True},
        "POST /v1/lists/compare": lambda: {"lists": []},
        "POST /v1/holders/find": lambda: {"names": ["phone"]},
        "POST /v1/ssh/host": lambda: {"public_key": make_ssh_public_key()},
        "POST /v1/installed": lambda: {"serial": identity.issued.serial, "state": "installed"},
        "POST /v1/heartbeat": lambda: make_heartbeat_body(identity),
        "POST /v1/hello": lambda: {"claim": _make_role_report(identity.name, term)},
        "POST /v1/renewal/csr": lambda: {"term": term},
        "POST /v1/renewal/install": lambda: {"term": term, "leaf": "", "issuing": ""},
        WORKER: lambda: {"public_key": generate_key_pair().public},
        "POST /v1/replica/events": lambda: {"locator": [{"sequence": 0, "hash": "0" * 64}]},
        "POST /v1/replica/adopt": lambda: {
            "page": _encode_base64(pack_unreplicated_entries(UnreplicatedEntryBatch(())))
        },
        "POST /v1/revocations": lambda: {
            "bundle": _encode_base64(
                mesh.send_member_request(mesh.primary, "GET", "/v1/bundle").body
            )
        },
        "POST /v1/twin": lambda: {
            "member_id": "00",
            "standing": {"instance": "00"},
            "role": "primary",
            "mesh_port": 1,
            "term": term,
            "sequence": 0,
            "hash": "",
        },
        "POST /v1/backup-copy": lambda: {"digest": "0" * 64, "offset": 0},
        "POST /v1/standby/accept": make_standby_accept_body,
        "POST /v1/unlock/keep": lambda: {
            "slot_id": slot,
            "half": _encode_base64(secrets.token_bytes(32)),
        },
        "POST /v1/unlock/ask": lambda: {"slot_id": slot},
        "POST /v1/admin/forward": lambda: {
            "request_id": _encode_base64(secrets.token_bytes(16)),
            "envelope": "",
            "proof": "",
        },
        "POST /v1/acme/relay": lambda: {
            "question": {"kind": "get-renewal-window", "issuer": "beef", "serial": "beef"}
        },
    }
    return bodies[row]() if row in bodies else None


def _make_role_report(host: str, term: int) -> dict[str, Any]:
    return {
        "host": host,
        "role": "standby",
        "serving": False,
        "term": term,
        "highest_term": term,
        "version_term": 0,
        "sequence": 0,
        "hash": "0" * 64,
        "promotable": False,
    }


def _encode_base64(raw: bytes) -> str:
    return base64.b64encode(raw).decode()
