"""CRLs on every node: verified against the pinned CA, never rolled back, usable by OpenSSL."""

import hashlib
import ssl
from pathlib import Path

import msgspec
import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from broker.common.clock import wall_clock_s
from broker.common.errors import BundleRejectedError
from broker.server.rules.pki.authority import der_to_pem
from broker.server.rules.pki.crl import list_crl_serials, sign_crl
from broker.wire.authority.ca import CAInfoView, LockAuthority
from broker.wire.hosts.enrollment import (
    CACertificatesAndCRLsReply,
    CreateInvite,
    CRLInstalled,
    GetCACertificatesAndCRLs,
    InstallCRL,
    InviteView,
    JoinAnswer,
)
from broker.wire.hosts.roster import RevocationAnswer, RevokeMember
from broker.wire.ids import Service
from tests.support.mesh.crl_helpers import revoke_member
from tests.support.mesh.failover_helpers import (
    MakeMesh,
    copy_crls,
    crls_to_pem,
    get_ca_certificates_and_crls,
    get_crl_validity_period,
    stop_primary_and_await_failover,
)
from tests.support.mesh.in_process_broker import (
    InProcessBroker,
    get_issued_certificate,
    make_csr,
    make_join_request,
)
from tests.support.mesh.in_process_mesh import InProcessMesh
from tests.support.pki.factories import get_shared_ca_issuer


@pytest.fixture
def three_node_mesh(make_mesh: MakeMesh) -> InProcessMesh:
    """A mesh with primary atlas and members birch and cedar, which have its trust bundle."""
    mesh = make_mesh("birch", "cedar")
    mesh.run(2_000)
    return mesh


def test_member_serves_fetched_crl_while_primary_is_down(three_node_mesh: InProcessMesh) -> None:
    """The CRL also survives a restart of the member."""
    assert get_ca_certificates_and_crls(three_node_mesh, "birch").crl == b""
    revoke_member(three_node_mesh, "cedar")
    assert copy_crls(three_node_mesh, "birch").changed
    assert not copy_crls(three_node_mesh, "birch").changed
    primary_trust = get_ca_certificates_and_crls(three_node_mesh, "atlas")
    three_node_mesh["atlas"].down = True
    three_node_mesh["birch"].restart()
    member_trust = get_ca_certificates_and_crls(three_node_mesh, "birch")
    assert (member_trust.crl, member_trust.root_crl) == (primary_trust.crl, primary_trust.root_crl)
    assert (member_trust.crl_number, member_trust.next_update) == (
        primary_trust.crl_number,
        primary_trust.next_update,
    )
    assert member_trust.this_update == primary_trust.this_update


def test_older_crl_is_rejected(three_node_mesh: InProcessMesh) -> None:
    old = get_ca_certificates_and_crls(three_node_mesh, "atlas")
    revoke_member(three_node_mesh, "cedar")
    copy_crls(three_node_mesh, "birch")
    with pytest.raises(BundleRejectedError, match="already has"):
        three_node_mesh["birch"].ask(
            Service.ROSTER_SYNC, InstallCRL(crls_to_pem(old.crl), "atlas"), CRLInstalled
        )


def test_different_crl_with_same_number_is_rejected(three_node_mesh: InProcessMesh) -> None:
    copy_crls(three_node_mesh, "birch")
    issuer = three_node_mesh["atlas"].broker.subsystems.authority.keys.issuer
    assert issuer is not None
    number, now = get_ca_certificates_and_crls(three_node_mesh, "atlas").crl_number, wall_clock_s()
    other = sign_crl(issuer, [(7, now)], number=number, now=now, next_update=now + 99)
    with pytest.raises(BundleRejectedError, match="differs from the stored copy"):
        three_node_mesh["birch"].ask(
            Service.ROSTER_SYNC, InstallCRL(crls_to_pem(other), "atlas"), CRLInstalled
        )


def test_crl_not_signed_by_pinned_ca_is_rejected(three_node_mesh: InProcessMesh) -> None:
    foreign, now = get_shared_ca_issuer(), wall_clock_s()
    foreign_crl = sign_crl(foreign, [], number=1 << 60, now=now, next_update=now + 99)
    held = get_ca_certificates_and_crls(three_node_mesh, "atlas")
    damaged = bytearray(held.crl)
    damaged[-1] ^= 1
    for lists in (
        crls_to_pem(foreign_crl),
        crls_to_pem(bytes(damaged)),
        crls_to_pem(held.root_crl),
        crls_to_pem(held.crl, foreign_crl),
        b"",
        b"-----BEGIN X509 CRL-----\nAAAA\n-----END X509 CRL-----\n",
    ):
        with pytest.raises(BundleRejectedError):
            three_node_mesh["birch"].ask(
                Service.ROSTER_SYNC, InstallCRL(lists, "atlas"), CRLInstalled
            )
    assert get_ca_certificates_and_crls(three_node_mesh, "birch").crl == b""


def test_primary_ignores_crl_offered_by_another_node(three_node_mesh: InProcessMesh) -> None:
    before = get_ca_certificates_and_crls(three_node_mesh, "atlas")
    issuing, now = three_node_mesh["atlas"].broker.subsystems.authority.keys.issuer, wall_clock_s()
    assert issuing is not None
    ahead = sign_crl(issuing, [], number=1 << 60, now=now, next_update=now + 99)
    request = InstallCRL(crls_to_pem(ahead), "birch")
    assert not three_node_mesh["atlas"].ask(Service.ROSTER_SYNC, request, CRLInstalled).changed
    assert get_ca_certificates_and_crls(three_node_mesh, "atlas") == before


def test_crl_is_reissued_at_half_of_its_lifetime(three_node_mesh: InProcessMesh) -> None:
    first = get_ca_certificates_and_crls(three_node_mesh, "atlas")
    begins, ends = get_crl_validity_period(first)
    three_node_mesh.clock.advance((ends - begins) * 1000 // 2 - 120_000)
    assert get_ca_certificates_and_crls(three_node_mesh, "atlas").crl == first.crl
    three_node_mesh.clock.advance(180_000)
    again = get_ca_certificates_and_crls(three_node_mesh, "atlas")
    assert again.crl_number > first.crl_number
    assert get_crl_validity_period(again)[0] < ends


def test_crl_this_update_strictly_increases_and_stays_in_past(
    three_node_mesh: InProcessMesh,
) -> None:
    """OpenSSL uses the first of two CRLs with equal times, and rejects a CRL from the future."""
    times = [get_ca_certificates_and_crls(three_node_mesh, "atlas").this_update]
    for host in ("cedar", "birch"):
        revoke_member(three_node_mesh, host)
        times.append(get_ca_certificates_and_crls(three_node_mesh, "atlas").this_update)
    first, now = times[0], three_node_mesh.clock.wall()
    assert first is not None
    assert times == [first, first + 1, first + 2]
    assert first + 2 < now, "a client with a slightly slow clock must accept the CRL"


@pytest.mark.parametrize("age_s", [0, 60])
def test_revocation_is_dated_before_this_update_and_not_taken_for_a_test_entry(
    three_node_mesh: InProcessMesh, age_s: int
) -> None:
    serial = three_node_mesh["cedar"].peer.serial
    revoke_member(three_node_mesh, "cedar")
    three_node_mesh.clock.advance(age_s * 1000)
    der = get_ca_certificates_and_crls(three_node_mesh, "atlas").crl
    crl = x509.load_der_x509_crl(der)
    assert max(entry.revocation_date_utc for entry in crl) <= crl.last_update_utc
    assert list_crl_serials(der, skip_tests=True) == {f"{int(serial, 16):x}"}


def test_crl_is_not_future_dated_after_clock_is_set_back(three_node_mesh: InProcessMesh) -> None:
    get_ca_certificates_and_crls(three_node_mesh, "atlas")
    three_node_mesh.clock.jump_s = -3_600
    revoke_member(three_node_mesh, "cedar")
    this_update = get_ca_certificates_and_crls(three_node_mesh, "atlas").this_update
    assert this_update is not None
    assert this_update <= three_node_mesh.clock.wall()


def test_future_dated_crl_is_replaced_after_clock_is_corrected(
    three_node_mesh: InProcessMesh,
) -> None:
    """Services that check CRLs reject every client until a future-dated CRL becomes valid."""
    three_node_mesh.clock.jump_s = 20 * 3_600
    revoke_member(three_node_mesh, "cedar")
    assert get_ca_certificates_and_crls(three_node_mesh, "atlas").this_update
    three_node_mesh.clock.jump_s = 0
    this_update = get_ca_certificates_and_crls(three_node_mesh, "atlas").this_update
    assert this_update is not None
    assert this_update <= three_node_mesh.clock.wall()


def test_no_crl_is_signed_while_clock_is_far_in_future(three_node_mesh: InProcessMesh) -> None:
    """Revoked certificates would look expired and be dropped from the CRL."""
    revoke_member(three_node_mesh, "cedar")
    three_node_mesh.run(2_000)
    named = get_ca_certificates_and_crls(three_node_mesh, "atlas").crl
    three_node_mesh.clock.jump_s = 400 * 86_400
    assert get_ca_certificates_and_crls(three_node_mesh, "atlas").crl == named
    three_node_mesh.clock.jump_s = 0
    assert get_ca_certificates_and_crls(three_node_mesh, "atlas").crl == named


def test_locked_primary_serves_its_last_crl(three_node_mesh: InProcessMesh) -> None:
    before = get_ca_certificates_and_crls(three_node_mesh, "atlas")
    three_node_mesh["atlas"].ask(Service.CONSOLE, LockAuthority("ann"), CAInfoView)
    assert get_ca_certificates_and_crls(three_node_mesh, "atlas") == before


def test_crl_number_keeps_increasing_after_failover(mesh: InProcessMesh) -> None:
    mesh.run(2_000)
    revoke_member(mesh, "cedar")
    copy_crls(mesh, "birch")
    mesh.run(1_000)
    before = get_ca_certificates_and_crls(mesh, "birch")
    stop_primary_and_await_failover(mesh)
    after = get_ca_certificates_and_crls(mesh, "birch")
    assert after.crl_number > before.crl_number
    assert after.root_crl == before.root_crl


def test_openssl_full_chain_crl_check_works_with_served_crls(home: Path) -> None:
    """PostgreSQL and nginx need a CRL for every CA in the chain.

    They set X509_V_FLAG_CRL_CHECK_ALL (VERIFY_CRL_CHECK_CHAIN in Python).
    """
    broker = InProcessBroker.create_with_new_mesh(home)
    key = ec.generate_private_key(ec.SECP256R1())
    digest = hashlib.sha256(b"secret").hexdigest()
    broker.ask(Service.CONSOLE, CreateInvite(digest, "nas", (), 3600, "ann"), InviteView)
    request = make_join_request("nas", make_csr("nas", key=key), invite_secret="secret")
    leaf = get_issued_certificate(broker.ask(Service.GATEWAY, request, JoinAnswer)).leaf
    pair = (der_to_pem(leaf), key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()))

    held = broker.ask(Service.GATEWAY, GetCACertificatesAndCRLs(), CACertificatesAndCRLsReply)
    handshake_with_crl_check(home, held, pair)
    with pytest.raises(ssl.SSLCertVerificationError, match="CRL"):
        handshake_with_crl_check(home, msgspec.structs.replace(held, root_crl=b""), pair)
    broker.ask(Service.CONSOLE, RevokeMember("nas", "lost", "ann"), RevocationAnswer)
    after = broker.ask(Service.GATEWAY, GetCACertificatesAndCRLs(), CACertificatesAndCRLsReply)
    with pytest.raises(ssl.SSLCertVerificationError, match="revoked"):
        handshake_with_crl_check(home, after, pair)
    with pytest.raises(ssl.SSLCertVerificationError, match="revoked"):
        handshake_with_crl_check(home, after, pair, earlier=(held.crl, held.root_crl))


def handshake_with_crl_check(
    directory: Path,
    held: CACertificatesAndCRLsReply,
    pair: tuple[str, bytes],
    earlier: tuple[bytes, ...] = (),
) -> None:
    """Run an in-memory TLS handshake in which the client checks CRLs for the whole chain.

    `pair` is the server's certificate and key. `earlier` are old CRLs that stay loaded, as in a
    client that reloads into an existing context.
    """
    relying = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    relying.check_hostname = False
    relying.verify_flags |= ssl.VerifyFlags.VERIFY_CRL_CHECK_CHAIN
    lists = crls_to_pem(*earlier, *filter(None, (held.crl, held.root_crl)))
    (directory / "relying.pem").write_bytes(
        der_to_pem(held.issuing).encode() + der_to_pem(held.root).encode() + lists
    )
    relying.load_verify_locations(directory / "relying.pem")
    owner = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    (directory / "pair.pem").write_bytes(
        pair[0].encode() + der_to_pem(held.issuing).encode() + pair[1]
    )
    owner.load_cert_chain(directory / "pair.pem")
    there, back = ssl.MemoryBIO(), ssl.MemoryBIO()
    ends = [
        relying.wrap_bio(back, there, server_side=False),
        owner.wrap_bio(there, back, server_side=True),
    ]
    while ends:
        for end in tuple(ends):
            try:
                end.do_handshake()
            except ssl.SSLWantReadError:
                continue
            ends.remove(end)
