"""Tests for renewing an expired certificate by signing the request with its old key."""

from pathlib import Path

import msgspec
import pytest
from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, ed25519
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    NoEncryption,
    PrivateFormat,
)

from broker.common.errors import (
    CertificateExpiredError,
    CSRRejectedError,
    NotPrimaryError,
    PeerUnreachableError,
    RenewalNotDueError,
    RevokedError,
)
from broker.common.runtime.paths import Paths
from broker.wire.base import Ack
from broker.wire.hosts import renewal_proofs
from broker.wire.hosts.renewal import RenewalAnswer, RenewExpiredBody
from broker.wire.node import NodeEndpoint
from broker.wire.processes.work import (
    InstallResult,
    WorkFailed,
)
from tests.support.workers.fake_node import FakeNode, RecordedRequest
from tests.support.workers.small_ca import DOMAIN, SmallCA
from tests.workers.renewal import expired_member
from tests.workers.renewal.expired_member import (
    MESH_ID,
    RENEW_EXPIRED,
    RenewExpiredHandler,
    issue_certificate_chain,
    make_endpoint_with_closed_mesh_port,
    run_own_certificate_renewal,
)
from workers.renewal.expired import select_error_to_report, sign_renewal_request
from workers.shared.certificates.key import make_key_and_csr
from workers.shared.certificates.store import CertificateStore

ca, store = expired_member.ca, expired_member.store
handler, primary = expired_member.handler, expired_member.primary

RENEW = ("POST", "/v1/renew")


def test_expired_certificate_is_renewed_with_a_new_key_without_mtls(
    paths: Paths, store: CertificateStore, primary: FakeNode, handler: RenewExpiredHandler
) -> None:
    before = store.load_live_certificate()
    assert before is not None
    result = run_own_certificate_renewal(paths, make_endpoint_with_closed_mesh_port(primary))
    after = store.load_live_certificate()
    assert after is not None
    assert isinstance(result, InstallResult)
    assert (result.serial, result.state) == (after.serial, "installed")
    assert before.key.read_bytes() != after.key.read_bytes()
    assert [visit.peer for visit in primary.requests_for_path(RENEW_EXPIRED[1])] == [None]
    assert len(handler.asked) == 1


def test_renewing_an_expired_certificate_sends_no_private_key(
    paths: Paths, store: CertificateStore, primary: FakeNode
) -> None:
    old = store.load_live_certificate()
    assert old is not None
    run_own_certificate_renewal(paths, make_endpoint_with_closed_mesh_port(primary))
    (visit,) = primary.requests_for_path(RENEW_EXPIRED[1])
    body = msgspec.json.decode(visit.body, type=RenewExpiredBody)
    for pem in (old.key.read_bytes(), (store.directory / "live" / "key.pem").read_bytes()):
        numbers = _get_ec_private_value_bytes(pem)
        assert numbers not in body.leaf + body.csr + body.signature
        assert pem not in visit.body


def _get_ec_private_value_bytes(pem: bytes) -> bytes:
    from cryptography.hazmat.primitives.serialization import load_pem_private_key  # noqa: PLC0415

    key = load_pem_private_key(pem, None)
    assert isinstance(key, ec.EllipticCurvePrivateKey)
    return key.private_numbers().private_value.to_bytes(32)


def test_renewing_an_expired_certificate_follows_a_redirect_to_the_primary(
    paths: Paths, ca: SmallCA, store: CertificateStore, primary: FakeNode
) -> None:

    def raise_not_primary(_: RecordedRequest) -> None:
        raise NotPrimaryError("birch is not the primary")

    redirect = msgspec.structs.replace(
        make_endpoint_with_closed_mesh_port(primary), server_name="whatever.they.say"
    )
    with FakeNode(ca, {RENEW_EXPIRED: raise_not_primary}, host="birch", primary=redirect) as birch:
        result = run_own_certificate_renewal(paths, make_endpoint_with_closed_mesh_port(birch))
        assert len(birch.requests_for_path(RENEW_EXPIRED[1])) == 1
    assert isinstance(result, InstallResult)
    assert store.load_live_certificate() is not None


@pytest.mark.usefixtures("store")
def test_redirect_target_is_verified_by_hostname_not_by_server_name_in_the_redirect(
    paths: Paths, ca: SmallCA, primary: FakeNode, handler: RenewExpiredHandler
) -> None:

    def raise_not_primary(_: RecordedRequest) -> None:
        raise NotPrimaryError("birch is not the primary")

    redirect = msgspec.structs.replace(
        make_endpoint_with_closed_mesh_port(primary), host="cedar", server_name=f"atlas.{DOMAIN}"
    )
    with FakeNode(ca, {RENEW_EXPIRED: raise_not_primary}, host="birch", primary=redirect) as birch:
        result = run_own_certificate_renewal(paths, make_endpoint_with_closed_mesh_port(birch))
    assert isinstance(result, WorkFailed)
    assert "cedar: 127.0.0.1:" in result.detail
    assert not handler.asked


@pytest.mark.usefixtures("store")
def test_redirect_loop_contacts_each_node_once(paths: Paths, ca: SmallCA) -> None:

    def raise_not_primary(_: RecordedRequest) -> None:
        raise NotPrimaryError("ask the other one")

    birch, cedar = (
        FakeNode(ca, {RENEW_EXPIRED: raise_not_primary}, host=host) for host in ("birch", "cedar")
    )
    with birch, cedar:
        birch.primary, cedar.primary = cedar.endpoint(), birch.endpoint()
        result = run_own_certificate_renewal(paths, birch.endpoint(), cedar.endpoint())
        assert [len(node.requests_for_path(RENEW_EXPIRED[1])) for node in (birch, cedar)] == [1, 1]
    assert isinstance(result, WorkFailed)
    assert "no primary is reachable" in result.detail


@pytest.mark.usefixtures("store")
def test_renewing_an_expired_certificate_follows_only_one_redirect(
    paths: Paths, ca: SmallCA, primary: FakeNode, handler: RenewExpiredHandler
) -> None:

    def raise_not_primary(_: RecordedRequest) -> None:
        raise NotPrimaryError("ask the next one")

    birch, cedar = (
        FakeNode(ca, {RENEW_EXPIRED: raise_not_primary}, host=host) for host in ("birch", "cedar")
    )
    with birch, cedar:
        birch.primary, cedar.primary = (
            cedar.endpoint(),
            make_endpoint_with_closed_mesh_port(primary),
        )
        assert isinstance(run_own_certificate_renewal(paths, birch.endpoint()), WorkFailed)
        assert len(cedar.requests_for_path(RENEW_EXPIRED[1])) == 1
    assert not handler.asked


@pytest.mark.usefixtures("store")
def test_renewing_an_expired_certificate_tries_next_endpoint_if_one_is_unreachable(
    paths: Paths, primary: FakeNode
) -> None:
    gone = NodeEndpoint("birch", ("127.0.0.1",), 1, 1, f"birch.{DOMAIN}")
    assert isinstance(
        run_own_certificate_renewal(paths, gone, make_endpoint_with_closed_mesh_port(primary)),
        InstallResult,
    )


@pytest.mark.usefixtures("store")
def test_renewing_an_expired_certificate_sends_nothing_to_a_server_of_another_ca(
    paths: Paths, ca: SmallCA
) -> None:
    foreign_ca = SmallCA("stranger")
    with FakeNode(foreign_ca, {RENEW_EXPIRED: RenewExpiredHandler(ca)}) as node:
        result = run_own_certificate_renewal(paths, make_endpoint_with_closed_mesh_port(node))
        assert not node.received
    assert isinstance(result, WorkFailed)
    assert "not as the host it should be" in result.detail


def test_renewal_past_the_grace_period_reports_the_rejoin_hint(
    paths: Paths, ca: SmallCA, store: CertificateStore
) -> None:

    def raise_expired_past_grace(_: RecordedRequest) -> None:
        raise CertificateExpiredError("expired 9 s ago", hint="certmesh invite create nas --rejoin")

    before = store.load_live_certificate()
    with FakeNode(ca, {RENEW_EXPIRED: raise_expired_past_grace}) as node:
        result = run_own_certificate_renewal(paths, make_endpoint_with_closed_mesh_port(node))
    assert result == WorkFailed("expired 9 s ago (certmesh invite create nas --rejoin)")
    assert store.load_live_certificate() == before


@pytest.mark.usefixtures("store")
def test_renewal_falls_back_to_mtls_if_the_ca_says_the_certificate_has_not_expired(
    paths: Paths, ca: SmallCA
) -> None:
    """The local clock is wrong, and the CA still considers the certificate valid."""

    def raise_renewal_not_due(_: RecordedRequest) -> None:
        raise RenewalNotDueError("the certificate of nas is valid for another 100 s")

    def issue_renewed_certificate(visit: RecordedRequest) -> RenewalAnswer:
        csr = msgspec.json.decode(visit.body, type=dict)["csr"]
        return RenewalAnswer(issue_certificate_chain(ca, msgspec.convert(csr, bytes)))

    table = {
        RENEW_EXPIRED: raise_renewal_not_due,
        RENEW: issue_renewed_certificate,
        ("POST", "/v1/installed"): lambda _: Ack(),
    }
    with FakeNode(ca, table) as node:
        result = run_own_certificate_renewal(paths, node.endpoint())
        assert [visit.path for visit in node.received[:2]] == [RENEW_EXPIRED[1], RENEW[1]]
    assert isinstance(result, InstallResult)


@pytest.mark.usefixtures("store")
def test_failed_mtls_fallback_reports_both_errors_and_mentions_the_clock(
    paths: Paths, ca: SmallCA
) -> None:

    def raise_renewal_not_due(_: RecordedRequest) -> None:
        raise RenewalNotDueError("the certificate of nas is valid for another 100 s")

    def raise_not_primary(_: RecordedRequest) -> None:
        raise NotPrimaryError("not any more")

    with FakeNode(ca, {RENEW_EXPIRED: raise_renewal_not_due, RENEW: raise_not_primary}) as node:
        result = run_own_certificate_renewal(paths, node.endpoint())
    assert isinstance(result, WorkFailed)
    assert "valid for another 100 s; normal renewal also failed: not any more" in result.detail
    assert "clock" in result.detail


def test_renewal_generates_a_new_key_if_the_ca_already_certified_the_pending_one(
    paths: Paths, ca: SmallCA, store: CertificateStore
) -> None:
    """The earlier certificate for the pending key expired before the member received it."""
    handler, first = RenewExpiredHandler(ca), store.prepare_csr()

    def reject_first_csr(visit: RecordedRequest) -> RenewalAnswer:
        body = msgspec.json.decode(visit.body, type=RenewExpiredBody)
        if body.csr == first:
            raise CSRRejectedError("a renewal needs a fresh key")
        return handler(visit)

    with FakeNode(ca, {RENEW_EXPIRED: reject_first_csr}) as node:
        assert isinstance(
            run_own_certificate_renewal(paths, make_endpoint_with_closed_mesh_port(node)),
            InstallResult,
        )
        assert len(node.requests_for_path(RENEW_EXPIRED[1])) == 2
    assert len(handler.asked) == 1


def test_sign_renewal_request_rejects_a_key_that_is_not_p256(tmp_path: Path, ca: SmallCA) -> None:
    store = CertificateStore(tmp_path, "nas")
    store.install(ca.sign_csr(store.prepare_csr(), "nas"), ca.issuing, ca.root)
    live = store.load_live_certificate()
    assert live is not None
    other = ed25519.Ed25519PrivateKey.generate()
    live.key.write_bytes(other.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()))
    with pytest.raises(CertificateExpiredError, match="not an ECDSA P-256 key") as refused:
        sign_renewal_request(live, MESH_ID, b"csr")
    assert "--rejoin" in refused.value.hint


def test_renewal_signature_covers_mesh_id_certificate_and_csr(tmp_path: Path, ca: SmallCA) -> None:
    store = CertificateStore(tmp_path, "nas")
    store.install(ca.sign_csr(store.prepare_csr(), "nas"), ca.issuing, ca.root)
    live = store.load_live_certificate()
    assert live is not None
    _, csr = make_key_and_csr("nas")
    body = sign_renewal_request(live, MESH_ID, csr)
    key = x509.load_der_x509_certificate(body.leaf).public_key()
    assert isinstance(key, ec.EllipticCurvePublicKey)
    good = (MESH_ID, body.leaf, csr)
    key.verify(
        body.signature,
        renewal_proofs.build_expired_cert_statement(*good),
        ec.ECDSA(hashes.SHA256()),
    )
    for bad in (("02" * 16, body.leaf, csr), (MESH_ID, b"x", csr), (MESH_ID, body.leaf, b"x")):
        with pytest.raises(InvalidSignature):
            key.verify(
                body.signature,
                renewal_proofs.build_expired_cert_statement(*bad),
                ec.ECDSA(hashes.SHA256()),
            )


def test_select_error_prefers_a_rejection_over_unreachable_peers() -> None:
    silent, revoked = PeerUnreachableError("no address answered"), RevokedError("nas was revoked")
    not_primary = NotPrimaryError("birch is not the primary")
    assert (
        select_error_to_report([("atlas", silent), ("birch", not_primary), ("cedar", revoked)])
        is revoked
    )
    assert (
        "atlas: no address answered; birch: birch is not"
        in select_error_to_report([("atlas", silent), ("birch", not_primary)]).detail
    )
    assert "no endpoints are known" in select_error_to_report([]).detail


@pytest.mark.usefixtures("store")
def test_primary_is_tried_again_at_another_address(paths: Paths, primary: FakeNode) -> None:
    moved = make_endpoint_with_closed_mesh_port(primary)
    old = msgspec.structs.replace(moved, addresses=("127.0.0.9",))
    assert isinstance(run_own_certificate_renewal(paths, old, moved), InstallResult)
