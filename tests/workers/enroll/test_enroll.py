"""Tests for joining a mesh: the pin is verified before any credential is sent."""

import hashlib
import json
import os
import signal
import socket
import stat
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgspec
import pytest
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from broker.common.clock import wall_clock_s
from broker.common.display.wordlist import load_wordlist
from broker.common.errors import (
    ApprovalDeniedError,
    BadCredentialError,
    CALockedError,
    EnrollmentClosedError,
    InviteExpiredError,
    InviteUsedError,
    MalformedMessageError,
    MeshError,
    MeshExistsError,
    NameNotAllowedError,
    NotPrimaryError,
    PeerUnreachableError,
    PinMismatchError,
    WithheldError,
)
from broker.common.runtime.exit_codes import Exit
from broker.common.runtime.paths import Paths
from broker.wire.hosts.verification_words import derive_verification_words
from broker.wire.mesh_api import InviteEndpoint
from broker.wire.node import Membership
from broker.wire.reasons import Reason
from tests.support.errors import has_reason
from tests.support.polling import eventually
from tests.support.ports import reserve_ports
from tests.support.workers.fake_node import FakeNode, RecordedRequest
from tests.support.workers.small_ca import (
    DOMAIN,
    SmallCA,
    certificate_der_to_pem,
    key_matches_certificate,
)
from tests.workers.enroll.enrollment_harness import (
    SECRET,
    FakeEnrollmentCA,
    JoinRunner,
    invite,
    make_joining_host_settings,
)
from workers.enroll.join_rules import get_exit_status_for_error, parse_ca_url, parse_port
from workers.shared.certificates.store import CertificateStore

REPOSITORY = Path(__file__).parents[3]


@pytest.fixture(scope="module")
def ca() -> SmallCA:
    return SmallCA()


@pytest.fixture
def fake_enrollment_ca(ca: SmallCA) -> FakeEnrollmentCA:
    """The enrollment state and request handlers of the fake CA."""
    return FakeEnrollmentCA(ca)


@pytest.fixture
def fake_primary(ca: SmallCA, fake_enrollment_ca: FakeEnrollmentCA) -> Iterator[FakeNode]:
    """A fake primary, named `atlas`, that serves the enrollment API."""
    with FakeNode(ca, fake_enrollment_ca.route_handlers) as node:
        fake_enrollment_ca.node = node
        yield node


@pytest.fixture
def join_runner(paths: Paths) -> JoinRunner:
    return JoinRunner(make_joining_host_settings(), paths)


def read_membership_file(paths: Paths) -> Membership:
    """Read the membership file."""
    return msgspec.json.decode(paths.membership.read_bytes(), type=Membership)


def test_join_with_invite_installs_certificate_and_writes_membership(
    join_runner: JoinRunner,
    paths: Paths,
    ca: SmallCA,
    fake_primary: FakeNode,
    fake_enrollment_ca: FakeEnrollmentCA,
) -> None:
    assert join_runner.run(invite=invite(fake_primary, ca)) == Exit.OK
    fingerprint, joined = join_runner.lines
    assert fingerprint == {"kind": "fingerprint", "pin": ca.pin}
    live = CertificateStore(paths.certificates, "nas").load_live_certificate()
    assert live is not None
    assert joined == {
        "kind": "joined",
        "host": "nas",
        "serial": live.serial,
        "not_after": 2,
        "member_id": "ab",
        "mesh": "home",
        "pin": ca.pin,
        "server_name": f"nas.{DOMAIN}",
    }
    found = read_membership_file(paths)
    assert (found.pin, found.root_pem, found.term) == (ca.pin, ca.root_pem, 3)
    assert found.primary == fake_primary.endpoint()
    assert stat.S_IMODE(paths.membership.stat().st_mode) == 0o600
    assert not (paths.data / "ticket.json").exists()
    (body,) = fake_enrollment_ca.bodies
    assert (body.host, body.invite_secret, body.totp_code) == ("nas", SECRET, "")
    assert (body.addresses, body.mesh_port, body.enroll_port) == (("127.0.0.3",), 7743, 7642)


@pytest.mark.long
def test_join_never_sends_the_private_key(
    join_runner: JoinRunner, paths: Paths, ca: SmallCA, fake_primary: FakeNode
) -> None:
    join_runner.run(invite=invite(fake_primary, ca))
    live = paths.certificates / "nas" / "live"
    key = (live / "key.pem").read_bytes()
    assert key_matches_certificate(key, (live / "cert.pem").read_bytes())
    secret = b"".join(key.splitlines()[1:-1])[:60]
    assert all(secret not in request.body for request in fake_primary.received)


def test_join_with_wrong_pin_fails_before_sending_a_secret(
    join_runner: JoinRunner, paths: Paths, ca: SmallCA, fake_primary: FakeNode
) -> None:
    with pytest.raises(PinMismatchError):
        join_runner.run(invite=invite(fake_primary, ca, pin="00" * 32))
    assert [request.path for request in fake_primary.received] == ["/v1/ca.pem"]
    assert not paths.membership.exists()


def test_join_sends_no_secret_to_a_mitm_that_serves_the_real_root(
    join_runner: JoinRunner, ca: SmallCA, fake_enrollment_ca: FakeEnrollmentCA
) -> None:
    evil = SmallCA("evil")
    table = {
        **fake_enrollment_ca.route_handlers,
        ("GET", "/v1/ca.pem"): lambda _: certificate_der_to_pem(ca.root),
    }
    with FakeNode(evil, table) as relay:
        with pytest.raises(PeerUnreachableError, check=has_reason(Reason.PEER_IDENTITY_MISMATCH)):
            join_runner.run(invite=invite(relay, ca))
        assert [request.path for request in relay.received] == ["/v1/ca.pem"]
    assert fake_enrollment_ca.bodies == []


def test_join_sends_no_secret_to_a_member_posing_as_the_ca(
    join_runner: JoinRunner, ca: SmallCA, fake_enrollment_ca: FakeEnrollmentCA
) -> None:
    with FakeNode(ca, fake_enrollment_ca.route_handlers, host="pi") as pi:
        fake_enrollment_ca.node = pi
        with pytest.raises(PeerUnreachableError, check=has_reason(Reason.PEER_IDENTITY_MISMATCH)):
            join_runner.run(invite=invite(pi, ca))
        assert [request.path for request in pi.received] == ["/v1/ca.pem"]
    assert fake_enrollment_ca.bodies == []


def test_expired_invite_is_not_sent(
    join_runner: JoinRunner, ca: SmallCA, fake_primary: FakeNode
) -> None:
    """The CA's clock decides expiry, or the local clock if the CA is unreachable."""
    for port in (fake_primary.port, 1):
        with pytest.raises(InviteExpiredError) as caught:
            join_runner.run(
                invite=invite(fake_primary, ca, expires_at=wall_clock_s() - 60, enroll_port=port)
            )
        assert "certmesh invite create nas" in caught.value.hint
    assert [request.path for request in fake_primary.received] == ["/v1/ca.pem"]


def test_invite_for_another_host_is_not_sent(
    join_runner: JoinRunner, ca: SmallCA, fake_primary: FakeNode
) -> None:
    with pytest.raises(NameNotAllowedError, match="for pi, but this host is nas"):
        join_runner.run(invite=invite(fake_primary, ca, host="pi"))
    assert fake_primary.received == []


@pytest.mark.parametrize("host", ["a/b", "..", "a\nb", "*.lan", "a" * 254, "NAS"])
def test_invalid_hostname_is_rejected_before_any_request(
    join_runner: JoinRunner, ca: SmallCA, fake_primary: FakeNode, host: str
) -> None:
    """Host names are used in file paths."""
    with pytest.raises(NameNotAllowedError):
        join_runner.run(invite=invite(fake_primary, ca), host=host)
    assert fake_primary.received == []


def test_used_invite_raises_and_leaves_no_ticket_or_membership(
    join_runner: JoinRunner, paths: Paths, ca: SmallCA, fake_primary: FakeNode
) -> None:

    def raise_invite_used(_: RecordedRequest) -> None:
        raise InviteUsedError("this invite was used", hint="make a new one")

    fake_primary.table["POST", "/v1/join"] = raise_invite_used
    with pytest.raises(InviteUsedError):
        join_runner.run(invite=invite(fake_primary, ca))
    assert not (paths.data / "ticket.json").exists()
    assert not paths.membership.exists()


@pytest.mark.long
def test_join_retry_after_ca_locked_error_reuses_the_csr(
    join_runner: JoinRunner,
    ca: SmallCA,
    fake_primary: FakeNode,
) -> None:

    def raise_ca_locked(_: RecordedRequest) -> None:
        raise CALockedError("the CA is locked", hint="certmesh ca unlock")

    original = fake_primary.table["POST", "/v1/join"]
    fake_primary.table["POST", "/v1/join"] = raise_ca_locked
    with pytest.raises(CALockedError):
        join_runner.run(invite=invite(fake_primary, ca))
    fake_primary.table["POST", "/v1/join"] = original
    assert join_runner.again().run(invite=invite(fake_primary, ca)) == Exit.OK
    first, second = (
        json.loads(request.body)["csr"] for request in fake_primary.requests_for_path("/v1/join")
    )
    assert first == second


def test_unreachable_ca_error_lists_the_addresses_tried(
    join_runner: JoinRunner, ca: SmallCA, fake_primary: FakeNode
) -> None:
    port = reserve_ports(1)
    with pytest.raises(PeerUnreachableError) as caught:
        join_runner.run(
            invite=invite(fake_primary, ca, addresses=("127.0.0.1", "::1"), enroll_port=port)
        )
    assert f"127.0.0.1:{port} refused" in caught.value.detail
    assert f"[::1]:{port}" in caught.value.detail
    assert caught.value.hint


@pytest.mark.long
def test_join_uses_the_first_address_that_serves_the_pinned_root(
    join_runner: JoinRunner, ca: SmallCA, fake_primary: FakeNode
) -> None:
    addresses = ("127.0.0.9", "127.0.0.1")
    assert join_runner.run(invite=invite(fake_primary, ca, addresses=addresses)) == Exit.OK


@pytest.mark.long
def test_join_raises_mesh_exists_if_already_a_member(
    join_runner: JoinRunner, ca: SmallCA, fake_primary: FakeNode
) -> None:
    join_runner.run(invite=invite(fake_primary, ca))
    with pytest.raises(MeshExistsError):
        join_runner.again().run(invite=invite(fake_primary, ca))


@pytest.mark.long
def test_failed_test_connection_after_join_is_only_a_warning(
    join_runner: JoinRunner, ca: SmallCA, fake_primary: FakeNode
) -> None:
    del fake_primary.table["GET", "/v1/whoami"]
    assert join_runner.run(invite=invite(fake_primary, ca)) == Exit.OK
    assert "test connection failed" in join_runner.lines[-1]["warning"]
    assert [each["code"] for each in join_runner.lines[-1]["problems"]] == [
        "node.connection_failed"
    ]


@pytest.mark.long
def test_join_request_sent_to_a_former_primary_is_redirected_to_the_current_one(
    join_runner: JoinRunner,
    ca: SmallCA,
    fake_primary: FakeNode,
    fake_enrollment_ca: FakeEnrollmentCA,
) -> None:

    def raise_not_primary(_: RecordedRequest) -> None:
        raise NotPrimaryError("ask atlas")

    with FakeNode(
        ca, fake_enrollment_ca.route_handlers, host="old", primary=fake_primary.endpoint()
    ) as old:
        old.table["POST", "/v1/join"] = raise_not_primary
        fake_enrollment_ca.holders = (fake_primary.endpoint(), old.endpoint())
        text = invite(old, ca, server_name=f"old.{DOMAIN}")
        assert join_runner.run(invite=text) == Exit.OK
    assert len(fake_enrollment_ca.bodies) == 1


def test_dry_run_sends_no_credential_and_writes_no_files(
    join_runner: JoinRunner, paths: Paths, ca: SmallCA, fake_primary: FakeNode
) -> None:
    assert join_runner.run(invite=invite(fake_primary, ca), dry_run=True) == Exit.OK
    assert join_runner.lines[-1]["kind"] == "checked"
    assert [request.path for request in fake_primary.received] == [
        "/v1/ca.pem",
        "/v1/mesh",
        "/v1/bundle",
    ]
    assert not paths.certificates.exists()
    assert not (paths.data / "ticket.json").exists()


def test_join_in_probe_mode_only_fetches_and_reports_the_ca_fingerprint(
    join_runner: JoinRunner, ca: SmallCA, fake_primary: FakeNode
) -> None:
    assert join_runner.run(url=fake_primary.url, probe=True) == Exit.OK
    assert join_runner.lines == [{"kind": "fingerprint", "pin": ca.pin}]
    assert [request.path for request in fake_primary.received] == ["/v1/ca.pem"]


def test_totp_join_without_a_pin_sends_nothing(
    join_runner: JoinRunner, fake_primary: FakeNode
) -> None:
    with pytest.raises(MalformedMessageError, match="fingerprint"):
        join_runner.run(url=fake_primary.url, totp="123456")
    assert fake_primary.received == []


def test_totp_code_is_not_sent_while_enrollment_is_closed(
    join_runner: JoinRunner,
    ca: SmallCA,
    fake_primary: FakeNode,
    fake_enrollment_ca: FakeEnrollmentCA,
) -> None:
    fake_enrollment_ca.is_open = False
    with pytest.raises(EnrollmentClosedError) as refused:
        join_runner.run(url=fake_primary.url, totp="123456", pin=ca.pin)
    for command in ("invite create", "join INVITE", "enrollment open"):
        assert f"certmesh {command}" in refused.value.hint
    assert fake_enrollment_ca.bodies == []


@pytest.mark.long
def test_totp_join_polls_until_approved_and_then_installs_the_certificate(
    join_runner: JoinRunner,
    paths: Paths,
    ca: SmallCA,
    fake_primary: FakeNode,
    fake_enrollment_ca: FakeEnrollmentCA,
) -> None:
    fake_enrollment_ca.approval_pending = True

    def approve_join_at_second_poll() -> bool:
        fake_enrollment_ca.approval_pending = len(join_runner.waits) < 2
        return False

    join_runner.on_wait = approve_join_at_second_poll
    assert join_runner.run(url=fake_primary.url, totp="123456", pin=ca.pin, wait_s=30) == Exit.OK
    assert [line["kind"] for line in join_runner.lines] == ["fingerprint", "pending", "joined"]
    assert join_runner.waits == [200, 200]
    assert read_membership_file(paths).host == "nas"
    assert fake_enrollment_ca.bodies[0].totp_code == "123456"


@pytest.mark.long
def test_verification_words_are_derived_locally_from_key_pin_and_nonce(
    join_runner: JoinRunner,
    ca: SmallCA,
    fake_primary: FakeNode,
    fake_enrollment_ca: FakeEnrollmentCA,
) -> None:
    """Words supplied by the server would always match and prove nothing."""
    fake_enrollment_ca.approval_pending = True
    assert join_runner.run(url=fake_primary.url, totp="123456", pin=ca.pin) == Exit.WAITING
    (body,) = fake_enrollment_ca.bodies
    key = x509.load_der_x509_csr(body.csr).public_key()
    spki = key.public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
    digest = hashlib.sha256(spki + bytes.fromhex(ca.pin) + bytes.fromhex(body.nonce)).digest()
    expected = tuple(
        load_wordlist()[int.from_bytes(digest[at : at + 2], "big") % 7776] for at in (0, 2, 4, 6)
    )
    assert join_runner.lines[1]["words"] == expected
    assert derive_verification_words(spki, ca.pin, body.nonce, load_wordlist()) == expected


@pytest.mark.long
def test_rerunning_a_join_that_awaits_approval_reuses_its_polling_ticket_and_key(
    join_runner: JoinRunner,
    paths: Paths,
    ca: SmallCA,
    fake_primary: FakeNode,
) -> None:
    get_fake_enrollment_ca(fake_primary).approval_pending = True
    assert (
        join_runner.run(url=fake_primary.url, totp="123456", pin=ca.pin, wait_s=0) == Exit.WAITING
    )
    assert join_runner.lines[-1] == {"kind": "waiting", "host": "nas", "ticket_id": "0badcafe"}
    assert stat.S_IMODE((paths.data / "ticket.json").stat().st_mode) == 0o600
    get_fake_enrollment_ca(fake_primary).approval_pending = False
    later = join_runner.again()
    assert later.run(url=fake_primary.url, totp="", pin=ca.pin) == Exit.OK
    assert len(fake_primary.requests_for_path("/v1/join")) == 1
    assert len(get_fake_enrollment_ca(fake_primary).answered) == 1


def get_fake_enrollment_ca(node: FakeNode) -> FakeEnrollmentCA:
    """Return the `FakeEnrollmentCA` object that handles the node's join requests."""
    owner = node.table["POST", "/v1/join"].__self__  # type: ignore[attr-defined]  # a bound method
    assert isinstance(owner, FakeEnrollmentCA)
    return owner


@pytest.mark.long
def test_denied_join_raises_with_the_reason_and_deletes_the_ticket(
    join_runner: JoinRunner, paths: Paths, ca: SmallCA, fake_primary: FakeNode
) -> None:

    def raise_approval_denied(_: RecordedRequest) -> None:
        raise ApprovalDeniedError("ann denied this request: unknown machine")

    get_fake_enrollment_ca(fake_primary).approval_pending = True
    fake_primary.table["GET", "/v1/join/0badcafe"] = raise_approval_denied
    with pytest.raises(ApprovalDeniedError, match="unknown machine"):
        join_runner.run(url=fake_primary.url, totp="123456", pin=ca.pin, wait_s=5)
    assert not (paths.data / "ticket.json").exists()


@pytest.mark.long
def test_approval_polling_survives_a_locked_or_unreachable_ca(
    join_runner: JoinRunner, ca: SmallCA, fake_primary: FakeNode
) -> None:
    original = fake_primary.table["GET", "/v1/join/0badcafe"]
    failures: list[MeshError | None] = [CALockedError("locked"), None]

    def fail_intermittently(request: RecordedRequest) -> Any:
        if failures:
            error = failures.pop()
            if error is None:
                return None  # the connection is cut
            raise error
        get_fake_enrollment_ca(fake_primary).approval_pending = False
        return original(request)

    get_fake_enrollment_ca(fake_primary).approval_pending = True
    fake_primary.table["GET", "/v1/join/0badcafe"] = fail_intermittently
    assert join_runner.run(url=fake_primary.url, totp="123456", pin=ca.pin, wait_s=30) == Exit.OK
    assert failures == []


@pytest.mark.long
def test_join_retry_after_lost_response_reuses_the_key_and_ticket(
    join_runner: JoinRunner,
    ca: SmallCA,
    fake_primary: FakeNode,
) -> None:
    original, enrolling = (
        fake_primary.table["POST", "/v1/join"],
        get_fake_enrollment_ca(fake_primary),
    )

    def drop_response(request: RecordedRequest) -> None:
        original(request)

    fake_primary.table["POST", "/v1/join"] = drop_response
    with pytest.raises(PeerUnreachableError):
        join_runner.run(invite=invite(fake_primary, ca))
    fake_primary.table["POST", "/v1/join"] = original
    assert join_runner.again().run(invite=invite(fake_primary, ca)) == Exit.OK
    first, second = enrolling.bodies
    assert (first.csr, first.ticket_hash, first.nonce) == (
        second.csr,
        second.ticket_hash,
        second.nonce,
    )
    assert len(enrolling.answered) == 1


@pytest.mark.long
def test_join_interrupted_before_installation_resumes_without_a_new_request(
    join_runner: JoinRunner,
    paths: Paths,
    ca: SmallCA,
    fake_primary: FakeNode,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The invite is already used once the CA has issued the certificate."""

    class PowerCutError(Exception):
        """Simulates the process being killed."""

    def simulate_power_cut(*_: object) -> None:
        raise PowerCutError

    with monkeypatch.context() as patch:
        patch.setattr("workers.enroll.join_rules.build_membership", simulate_power_cut)
        with pytest.raises(PowerCutError):
            join_runner.run(invite=invite(fake_primary, ca))
    assert not paths.membership.exists()
    assert join_runner.again().run(invite=invite(fake_primary, ca)) == Exit.OK
    assert len(fake_primary.requests_for_path("/v1/join")) == 1
    assert read_membership_file(paths).member_id == "ab"


def test_join_response_with_a_different_root_raises_pin_mismatch(
    join_runner: JoinRunner, paths: Paths, ca: SmallCA, fake_primary: FakeNode
) -> None:
    original = fake_primary.table["POST", "/v1/join"]

    def reply_with_other_root(request: RecordedRequest) -> Any:
        answer = original(request)
        issued = msgspec.structs.replace(answer.issued, root=SmallCA("evil").root)
        return msgspec.structs.replace(answer, issued=issued)

    fake_primary.table["POST", "/v1/join"] = reply_with_other_root
    with pytest.raises(PinMismatchError):
        join_runner.run(invite=invite(fake_primary, ca))
    assert not paths.membership.exists()


def test_join_exit_status_distinguishes_rejections_from_other_failures() -> None:
    assert (
        get_exit_status_for_error(PinMismatchError(""))
        == get_exit_status_for_error(BadCredentialError(""))
        == Exit.REFUSED
    )
    assert (
        get_exit_status_for_error(PeerUnreachableError(""))
        == get_exit_status_for_error(MeshExistsError(""))
        == Exit.FAILED
    )


@pytest.mark.parametrize(
    ("url", "expected"),
    [
        ("https://10.0.0.1:7", ("10.0.0.1", 7)),
        ("https://[::1]:7/", ("::1", 7)),
        ("atlas.home.arpa", ("atlas.home.arpa", 7642)),
        ("10.0.0.1:8443", ("10.0.0.1", 8443)),
    ],
)
def test_parse_ca_url_accepts_urls_and_bare_host_names(url: str, expected: tuple[str, int]) -> None:
    assert parse_ca_url(url) == expected


@pytest.mark.parametrize("url", ["", "http://a:1", "https://", "https://a:99999", "https://a/b"])
def test_parse_ca_url_rejects_plain_http_and_malformed_urls(url: str) -> None:
    with pytest.raises(MalformedMessageError):
        parse_ca_url(url)


def test_parse_port_returns_the_default_for_a_disabled_listener() -> None:
    assert (parse_port("0.0.0.0:81", 5), parse_port("", 5)) == (81, 5)


def start_enroll_process(paths: Paths, order: object) -> subprocess.Popen[str]:
    """Start `python -m workers.enroll` and write its request to standard input."""
    process = subprocess.Popen(
        [sys.executable, "-m", "workers.enroll", paths.settings],
        cwd=REPOSITORY,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    )
    assert process.stdin is not None
    process.stdin.write(order if isinstance(order, str) else json.dumps(order))
    process.stdin.close()
    process.stdin = None
    return process


def read_json_output(process: subprocess.Popen[str]) -> list[dict[str, Any]]:
    """Wait for the process to exit and return its output as parsed JSON lines."""
    out, _ = process.communicate(timeout=30)
    return [json.loads(line) for line in out.splitlines()]


@pytest.mark.long
def test_enroll_process_reports_its_result_as_json_lines(
    paths: Paths, ca: SmallCA, fake_primary: FakeNode
) -> None:
    paths.settings.write_text('[node]\nname = "nas"\n')
    process = start_enroll_process(paths, {"invite": invite(fake_primary, ca, secret="wrong")})
    output = read_json_output(process)
    assert process.returncode == Exit.REFUSED
    assert output[-1] == {
        "kind": "fault",
        "code": "bad_credential",
        "detail": "no such invite",
        "hint": "ask for a new one",
    }
    process = start_enroll_process(paths, {"invite": invite(fake_primary, ca)})
    assert read_json_output(process)[-1]["kind"] == "joined"
    assert process.returncode == Exit.OK


@pytest.mark.long
@pytest.mark.parametrize("order", ["", "[]", '{"invite": 5}', '{"invite": "cm1:AAAA"}'])
def test_enroll_process_reports_malformed_input_as_one_json_error_line(
    paths: Paths, order: str
) -> None:
    process = start_enroll_process(paths, order)
    (output,) = read_json_output(process)
    assert output["kind"] == "fault"
    assert process.returncode in {Exit.FAILED, Exit.REFUSED}


@pytest.mark.faults
def test_sigint_while_awaiting_approval_exits_with_waiting_status_and_join_can_resume(
    paths: Paths, ca: SmallCA, fake_primary: FakeNode
) -> None:
    paths.settings.write_text('[node]\nname = "nas"\n')
    get_fake_enrollment_ca(fake_primary).approval_pending = True
    order = {"url": fake_primary.url, "totp": "123456", "pin": ca.pin, "wait_s": 60}
    process = start_enroll_process(paths, order)
    eventually(lambda: len(fake_primary.requests_for_path("/v1/join/0badcafe")) > 1)
    os.kill(process.pid, signal.SIGINT)
    assert read_json_output(process)[-1]["kind"] == "waiting"
    assert process.returncode == Exit.WAITING
    get_fake_enrollment_ca(fake_primary).approval_pending = False
    assert read_json_output(start_enroll_process(paths, order))[-1]["kind"] == "joined"
    assert len(fake_primary.requests_for_path("/v1/join")) == 1


def test_reusable_invite_is_not_sent_by_a_host_outside_its_pattern(
    join_runner: JoinRunner, fake_primary: FakeNode, ca: SmallCA
) -> None:
    with pytest.raises(NameNotAllowedError):
        join_runner.run(invite=invite(fake_primary, ca, host="web-*"))
    assert not fake_primary.received


@pytest.mark.long
def test_reusable_invite_tries_the_standbys_and_outwaits_a_caretaker(
    join_runner: JoinRunner, fake_primary: FakeNode, ca: SmallCA
) -> None:
    def refuse(_request: RecordedRequest) -> None:
        raise WithheldError("another primary may exist")

    def recover() -> bool:
        fake_primary.table["POST", "/v1/join"] = accept
        return False

    accept, fake_primary.table["POST", "/v1/join"] = fake_primary.table["POST", "/v1/join"], refuse
    standby = InviteEndpoint(("127.0.0.1",), fake_primary.port, f"atlas.{DOMAIN}")
    with socket.socket() as former_primary:  # bound but not listening, so it refuses connections
        former_primary.bind(("127.0.0.1", 0))
        port = former_primary.getsockname()[1]
        text = invite(fake_primary, ca, host="n*", enroll_port=port, standbys=(standby,))
        with pytest.raises(WithheldError):
            join_runner.again().run(invite=text)
        join_runner.on_wait = recover
        assert join_runner.run(invite=text, wait_s=600) == Exit.OK
    assert [line["kind"] for line in join_runner.lines] == ["fingerprint", "retrying", "joined"]


@pytest.mark.long
def test_single_use_invite_waits_for_the_clock(join_runner, fake_primary, ca, monkeypatch):
    def set_clock() -> bool:
        patch.undo()
        return False

    with monkeypatch.context() as patch:
        patch.setattr("workers.enroll.joining.wall_clock_s", lambda: 0)
        join_runner.on_wait = set_clock
        assert join_runner.run(invite=invite(fake_primary, ca), wait_s=600) == Exit.OK
    assert [line["kind"] for line in join_runner.lines] == ["fingerprint", "retrying", "joined"]


def test_fast_clock_does_not_expire_an_invite_while_the_network_is_down(
    join_runner, fake_primary, ca, monkeypatch
):
    def fail(_target):
        raise PeerUnreachableError("the network is unreachable")

    def finish_booting() -> bool:
        patch.undo()
        return False

    with monkeypatch.context() as patch:
        patch.setattr("workers.enroll.joining.wall_clock_s", lambda: wall_clock_s() + 400 * 86_400)
        patch.setattr("workers.enroll.joining.find_ca_with_pinned_root", fail)
        join_runner.on_wait = finish_booting
        assert join_runner.run(invite=invite(fake_primary, ca), wait_s=600) == Exit.OK
