"""Configure sign-in on an in-process broker, and sign people in as the ACME server would."""

import base64
import secrets
from typing import Any

from cryptography import x509
from msgspec.structs import replace

from broker.common.clock import wall_clock_s
from broker.wire.ids import Service
from broker.wire.people import login as wire
from tests.support.mesh.in_process_broker import InProcessBroker, make_csr
from tests.support.mesh.in_process_mesh import InProcessMesh, InProcessNode
from tests.support.mesh.ssh_helpers import make_ssh_public_key

Node = InProcessNode | InProcessBroker
ALICE, BOB = "alice@example.org", "bob@example.org"
CONFIG = wire.LoginConfig(
    "https://id.home.arpa",
    "certmesh",
    groups=(wire.RoleRule("ops", "admins"),),
    scopes=("openid", "email", "groups"),
)


def enable(node: Node, **changes: Any) -> wire.LoginChanged:
    request = wire.EnableLogin(replace(CONFIG, **changes), "ann")
    return node.ask(Service.CONSOLE, request, wire.LoginChanged)


def make_claims(name: str = ALICE, /, **changes: Any) -> wire.VerifiedClaims:
    """Return the claims of a new token for a member of the group `ops`."""
    account = (CONFIG.issuer, CONFIG.client_id, name.partition("@")[0])
    token = (wall_clock_s(), secrets.token_hex(32))
    return replace(wire.VerifiedClaims(*account, *token, name, True, ("ops",)), **changes)


def make_ssh_request(name: str = ALICE, /, **changes: Any) -> wire.SignIn:
    key = base64.b64decode(make_ssh_public_key().split()[1])
    return wire.SignIn(make_claims(name, **changes), "ssh-login", key)


def sign_in(node: Node, name: str = ALICE, /, **changes: Any) -> str:
    """Return an SSH certificate as the line of a `-cert.pub` file."""
    answer = node.ask(Service.ACME, make_ssh_request(name, **changes), wire.SignedIn)
    return f"ssh-ed25519-cert-v01@openssh.com {base64.b64encode(answer.certificate).decode()}"


def sign_in_for_tls(node: Node, name: str = ALICE, /, **changes: Any) -> x509.Certificate:
    csr = make_csr("atlas", ("atlas.home.internal",))
    request = wire.SignIn(make_claims(name, **changes), "login", csr)
    return x509.load_der_x509_certificate(
        node.ask(Service.ACME, request, wire.SignedIn).certificate
    )


def block(node: Node, name: str = ALICE, **options: Any) -> wire.PersonBlockAnswer:
    request = wire.BlockPerson(name, "left", operator="ann", **options)
    return node.ask(Service.CONSOLE, request, wire.PersonBlockAnswer)


def unblock(node: Node, name: str = ALICE, **options: Any) -> wire.PersonUnblockAnswer:
    request = wire.UnblockPerson(name, operator="ann", **options)
    return node.ask(Service.CONSOLE, request, wire.PersonUnblockAnswer)


def let_time_pass(mesh: InProcessMesh, ms: int) -> None:
    """Skip ahead. A sole primary takes that for a pause, and serves again after its next tick."""
    mesh.clock.advance(ms)
    mesh["atlas"].tick()


def list_people(node: Node) -> wire.PeopleView:
    return node.ask(Service.CONSOLE, wire.ListPeople(), wire.PeopleView)
