"""`certmesh cert list --all`, `cert revoke` and the related `guest` options."""

import base64
import json
from pathlib import Path

import pytest
from cryptography import x509
from msgspec.structs import replace

from broker.errors import ConflictError, NotPrimaryError
from broker.pki.csr import parse_csr
from broker.wire.base import Ack
from broker.wire.guests import GuestsView
from broker.wire.inventory import CertificateListEntry, CertificateRevocation, CertificatesView
from tests.support.cli.cli_runner import Certmesh
from tests.support.cli.fake_console import FakeConsole
from tests.support.cli.guests import BEGAN, ENDS, PHONE, PRINTER, PRINTER_VIEW
from tests.support.mesh.in_process_broker import make_csr
from tests.support.pki.factories import get_shared_ca_issuer, make_leaf_profile

SERIAL = "4c" * 16
ENTRY = CertificateListEntry(
    SERIAL, "guest", "caddy", ("a.home.arpa",), BEGAN, ENDS, "acme", "active"
)
REVOKE_PATH = f"/v1/certificates/{SERIAL}/revoke"


def test_cert_list_all_reads_every_page(console: FakeConsole, certmesh: Certmesh) -> None:
    console.answer("GET", "/v1/certificates?limit=500", CertificatesView((ENTRY,), 2, "1:a"))
    second = CertificatesView((replace(ENTRY, holder="tv", method="manual"),), 2)
    console.answer("GET", "/v1/certificates?limit=500&after=1%3Aa", second)
    _, caddy, tv = map(str.split, certmesh("cert", "list", "--all").out.splitlines())
    assert {"caddy", "ACME", SERIAL} <= set(caddy)
    assert {"tv", "manual"} <= set(tv)
    listed = certmesh("--json", "cert", "list", "--all").body["certificates"]
    assert [entry["holder"] for entry in listed] == ["caddy", "tv"]


@pytest.mark.parametrize(
    "text", [SERIAL, f"serial={SERIAL.upper()}", "00:" + ":".join(["4C"] * 16)]
)
def test_cert_revoke_previews_and_then_revokes(
    console: FakeConsole, certmesh: Certmesh, text: str
) -> None:
    console.answer("POST", REVOKE_PATH, CertificateRevocation(ENTRY))
    assert certmesh("--json", "--yes", "cert", "revoke", text, "--compromised").body["changed"]
    bodies = [json.loads(request.body) for request in console.asked]
    assert [(body["dry_run"], body["compromised"]) for body in bodies] == [
        (True, True),
        (False, True),
    ]


def test_cert_revoke_with_a_file_argument_sends_the_certificate_from_that_file(
    console: FakeConsole, certmesh: Certmesh, tmp_path: Path
) -> None:
    leaf = get_shared_ca_issuer().sign_member_certificate(
        parse_csr(make_csr("x")), make_leaf_profile()
    )
    (tmp_path / "x.der").write_bytes(leaf)
    path = f"/v1/certificates/{x509.load_der_x509_certificate(leaf).serial_number:x}/revoke"
    console.answer("POST", path, CertificateRevocation(ENTRY, ("cedar",)))
    result = certmesh("cert", "revoke", str(tmp_path / "x.der"), "--dry-run")
    assert "member cedar" in result.out
    [request] = console.asked
    assert base64.b64decode(json.loads(request.body)["certificate"]) == leaf


def test_cert_revoke_succeeds_if_already_revoked(console: FakeConsole, certmesh: Certmesh) -> None:
    console.set_error_reply("POST", REVOKE_PATH, ConflictError("already revoked", already=True))
    result = certmesh("--json", "cert", "revoke", SERIAL)
    assert (result.status, result.body["changed"]) == (0, False)


def test_guest_list_shows_renewal_method_and_revoked_guests(
    console: FakeConsole, certmesh: Certmesh
) -> None:
    active = (replace(PRINTER, renewed_by="manual"), replace(PHONE, renewed_by="acme"))
    console.answer("GET", "/v1/guests?after=", GuestsView(active, 2))
    sold = replace(PRINTER, state="revoked", reason="sold", revoked_at=BEGAN)
    console.answer("GET", "/v1/guests?after=&revoked=true", GuestsView((sold,), 1))
    assert {"manual", "ACME"} <= set(certmesh("guest", "list").out.split())
    assert "sold" in certmesh("guest", "list", "--revoked").out


def test_guest_list_on_a_member_says_to_run_it_on_the_primary(
    console: FakeConsole, certmesh: Certmesh
) -> None:
    error = NotPrimaryError("web is not the primary", hint="use ca1 (10.0.0.1:7642)")
    error.leader = "ca1"
    console.set_error_reply("GET", "/v1/guests?after=", error, 503)
    assert "run this command on ca1" in certmesh("guest", "list").err


def test_guest_revoke_after_a_restore_says_that_certificates_may_be_missing(
    console: FakeConsole, certmesh: Certmesh
) -> None:
    console.answer("GET", "/v1/guests/printer", replace(PRINTER_VIEW, restored_at=BEGAN))
    console.answer("POST", "/v1/guests/printer/revoke", Ack())
    assert "cert revoke FILE" in certmesh("--yes", "guest", "revoke", "printer").err
