"""Verifying trust bundles and the primary's signed messages while two root CAs are trusted."""

import msgspec
import pytest
from cryptography import x509
from msgspec.structs import replace

from broker.common.errors import BundleRejectedError, ClaimRejectedError
from broker.common.units import UnixSeconds
from broker.server.rules.pki.authority import (
    CreatedAuthority,
    compute_sha256_fingerprint,
    create_authority,
)
from broker.server.rules.pki.bundle import sign_bundle, verify_bundle
from broker.server.rules.pki.chain import (
    NOT_SIGNED_BY_ROOT,
    get_subject_key_identifier,
    is_newer_certificate,
    was_leaf_issued_by_key_id,
)
from broker.server.rules.pki.csr import parse_csr
from broker.server.rules.pki.signed_statements import (
    StatementVerifier,
    sign_journal_head,
    sign_leader_heartbeat,
)
from broker.wire.cluster.signed_statements import (
    JournalHeadPosition,
    JournalHeadStatement,
    PrimaryHeartbeat,
)
from broker.wire.hosts.roster import SignedTrustBundle, TrustBundleContents
from tests.support.pki.factories import (
    MESH_ID,
    NOW,
    authority,
    create_test_ca,
    get_shared_ca_issuer,
    make_ca_profile,
    make_csr_der,
    make_issuer_for_ca,
    make_leaf_profile,
)

PIN = compute_sha256_fingerprint(authority().root)
NEXT: CreatedAuthority = create_test_ca(now=NOW + 10)
NEXT_PIN = compute_sha256_fingerprint(NEXT.root)
LATER = NOW + 60


def make_trust_bundle_body(pin: str = PIN, **changes: object) -> TrustBundleContents:
    """Return a bundle body that names `pin` as its root."""
    body = TrustBundleContents(
        mesh_id=MESH_ID,
        pin=pin,
        head=JournalHeadPosition(
            term=3, sequence=41, hash="00" * 32, primary="nas", issued_at=UnixSeconds(NOW)
        ),
        bundle_sequence=40,
        key_holders=(),
        revoked_serials=(),
        revoked_members=(),
    )
    return msgspec.structs.replace(body, **changes)


def verify_with_old_pin(signed: SignedTrustBundle, *others: bytes) -> TrustBundleContents:
    """Verify a bundle as a node that pins the old root and also trusts `others`."""
    return verify_bundle(
        signed, root=authority().root, pin=PIN, mesh_id=MESH_ID, now=LATER, others=others
    )


def verify_and_get_rejection_detail(signed: SignedTrustBundle, *others: bytes) -> str:
    """Assert that the bundle is rejected and return the error text."""
    with pytest.raises(BundleRejectedError) as rejected:
        verify_with_old_pin(signed, *others)
    return rejected.value.detail


def test_bundle_from_new_ca_is_accepted_when_its_root_is_trusted() -> None:
    signed = sign_bundle(
        make_issuer_for_ca(NEXT), make_trust_bundle_body(NEXT_PIN, roots=(authority().root,))
    )
    assert verify_with_old_pin(signed, NEXT.root).pin == NEXT_PIN


def test_bundle_from_new_ca_is_rejected_when_its_root_is_not_trusted() -> None:
    signed = sign_bundle(
        make_issuer_for_ca(NEXT), make_trust_bundle_body(NEXT_PIN, roots=(NEXT.root,))
    )
    assert NOT_SIGNED_BY_ROOT in verify_and_get_rejection_detail(signed)


def test_root_fingerprint_in_a_bundle_must_match_the_root_of_its_signer() -> None:
    old_for_new = sign_bundle(get_shared_ca_issuer(), make_trust_bundle_body(NEXT_PIN))
    new_for_old = sign_bundle(make_issuer_for_ca(NEXT), make_trust_bundle_body(PIN))
    for signed in (old_for_new, new_for_old):
        assert "pin does not match" in verify_and_get_rejection_detail(signed, NEXT.root)


def test_bundle_with_invalid_additional_root_is_rejected() -> None:
    for der in (NEXT.issuing, b"rubbish"):
        signed = sign_bundle(get_shared_ca_issuer(), make_trust_bundle_body(roots=(der,)))
        assert "additional root" in verify_and_get_rejection_detail(signed)


def test_additional_issuer_must_chain_to_root_in_bundle() -> None:
    good = sign_bundle(
        get_shared_ca_issuer(), make_trust_bundle_body(roots=(NEXT.root,), issuers=(NEXT.issuing,))
    )
    assert verify_with_old_pin(good).issuers == (NEXT.issuing,)
    bad = sign_bundle(get_shared_ca_issuer(), make_trust_bundle_body(issuers=(NEXT.issuing,)))
    assert "additional issuing" in verify_and_get_rejection_detail(bad)


def test_signed_statements_are_accepted_only_from_the_old_or_the_new_ca() -> None:
    statements = StatementVerifier(authority().issuing, MESH_ID, NEXT.issuing)
    beat = PrimaryHeartbeat(mesh_id=MESH_ID, primary="nas", term=3, number=1)
    head = JournalHeadStatement(MESH_ID, make_trust_bundle_body().head)
    for signer in (get_shared_ca_issuer(), make_issuer_for_ca(NEXT)):
        assert statements.verify_leader_heartbeat(sign_leader_heartbeat(signer, beat)) == beat
        assert statements.verify_journal_head(sign_journal_head(signer, head)) == head
    with pytest.raises(ClaimRejectedError):
        statements.verify_leader_heartbeat(
            sign_leader_heartbeat(make_issuer_for_ca(create_test_ca()), beat)
        )
    with pytest.raises(ClaimRejectedError):
        StatementVerifier(authority().issuing, MESH_ID).verify_leader_heartbeat(
            sign_leader_heartbeat(make_issuer_for_ca(NEXT), beat)
        )


def test_ca_created_by_a_rollover_has_different_subject_names_than_the_old_ca() -> None:
    profile = make_ca_profile()
    second = replace(profile, generation=2)
    names = []
    for made in (profile, second):
        created = create_authority(made, now=NOW, serials=(1, 2))
        found = (created.root, created.issuing)
        names += [x509.load_der_x509_certificate(der).subject.rfc4514_string() for der in found]
    assert len(set(names)) == 4


def test_was_issued_by_identifies_issuing_ca() -> None:
    leaf = get_shared_ca_issuer().sign_member_certificate(
        parse_csr(make_csr_der()), make_leaf_profile()
    )
    assert was_leaf_issued_by_key_id(leaf, get_subject_key_identifier(authority().issuing))
    assert not was_leaf_issued_by_key_id(leaf, get_subject_key_identifier(NEXT.issuing))


def test_is_newer_certificate_compares_start_times_strictly() -> None:
    assert is_newer_certificate(NEXT.root, authority().root)
    assert not is_newer_certificate(authority().root, NEXT.root)
    assert not is_newer_certificate(NEXT.root, NEXT.root)
