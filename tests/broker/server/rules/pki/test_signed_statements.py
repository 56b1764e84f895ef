"""Verification of the primary's signed heartbeats and journal positions, including forgeries."""

import msgspec
import pytest
from cryptography.hazmat.primitives.asymmetric import ec
from hypothesis import given, settings
from hypothesis import strategies as st

from broker.common.errors import ClaimRejectedError
from broker.common.units import UnixSeconds
from broker.server.rules.pki import signed_statements as statement_module
from broker.server.rules.pki.chain import get_p256_public_key, parse_der_certificate
from broker.server.rules.pki.signed_statements import (
    CACHE_SIZE,
    StatementVerifier,
    sign_journal_head,
    sign_leader_heartbeat,
)
from broker.wire.cluster.signed_statements import (
    JournalHeadPosition,
    JournalHeadStatement,
    PrimaryHeartbeat,
    SignedJournalHead,
    SignedPrimaryHeartbeat,
)
from broker.wire.codec import encode_untagged_struct
from broker.wire.reasons import Reason
from tests.support.pki.factories import (
    MESH_ID,
    NOW,
    authority,
    create_test_ca,
    get_shared_ca_issuer,
    make_issuer_for_ca,
)

BEAT = PrimaryHeartbeat(mesh_id=MESH_ID, primary="nas", term=3, number=(7 << 24) + 5)
HEAD = JournalHeadStatement(
    mesh_id=MESH_ID,
    head=JournalHeadPosition(
        term=3, sequence=41, hash="0a" * 32, primary="nas", issued_at=UnixSeconds(NOW)
    ),
)
replace = msgspec.structs.replace


@pytest.fixture
def statement_verifier() -> StatementVerifier:
    """A verifier for the shared CA, with an empty cache."""
    return StatementVerifier(authority().issuing, MESH_ID)


class VerificationCountingKey:
    """A public key wrapper that counts signature verifications."""

    def __init__(self, key: ec.EllipticCurvePublicKey) -> None:
        self._key = key
        self.verified = 0

    def verify(
        self, signature: bytes, message: bytes, algorithm: ec.EllipticCurveSignatureAlgorithm
    ) -> None:
        self.verified += 1
        self._key.verify(signature, message, algorithm)


@pytest.fixture
def verification_counting_key(monkeypatch: pytest.MonkeyPatch) -> VerificationCountingKey:
    """Make verifiers created in this test count their signature verifications."""
    key = VerificationCountingKey(get_p256_public_key(parse_der_certificate(authority().issuing)))
    monkeypatch.setattr(statement_module, "get_p256_public_key", lambda _: key)
    return key


def _heartbeat_rejection_detail(
    statements: StatementVerifier, signed: SignedPrimaryHeartbeat
) -> str:
    with pytest.raises(ClaimRejectedError) as rejected:
        statements.verify_leader_heartbeat(signed)
    return f"{rejected.value.reason} {rejected.value.detail}".strip()


def _journal_head_rejection_detail(statements: StatementVerifier, signed: SignedJournalHead) -> str:
    with pytest.raises(ClaimRejectedError) as rejected:
        statements.verify_journal_head(signed)
    return f"{rejected.value.reason} {rejected.value.detail}".strip()


def test_statements_signed_by_issuing_key_are_accepted(
    statement_verifier: StatementVerifier,
) -> None:
    beat, head = (
        sign_leader_heartbeat(get_shared_ca_issuer(), BEAT),
        sign_journal_head(get_shared_ca_issuer(), HEAD),
    )
    for _ in range(2):
        assert statement_verifier.verify_leader_heartbeat(beat) == BEAT
        assert statement_verifier.verify_journal_head(head) == HEAD


@settings(max_examples=60, deadline=None)
@given(
    host=st.text(min_size=1, max_size=60),
    term=st.integers(0, 2**53 - 1),
    number=st.integers(0, 2**53 - 1),
    left=st.booleans(),
)
def test_signed_heartbeat_round_trips(*, host: str, term: int, number: int, left: bool) -> None:
    beat = PrimaryHeartbeat(MESH_ID, host, term, number, left, successor=host if left else "")
    assert (
        StatementVerifier(authority().issuing, MESH_ID).verify_leader_heartbeat(
            sign_leader_heartbeat(get_shared_ca_issuer(), beat)
        )
        == beat
    )


def test_statement_signed_by_another_ca_is_rejected(statement_verifier: StatementVerifier) -> None:
    forger = make_issuer_for_ca(create_test_ca())
    assert Reason.STATEMENT_BAD_SIGNATURE in _heartbeat_rejection_detail(
        statement_verifier, sign_leader_heartbeat(forger, BEAT)
    )
    assert Reason.STATEMENT_BAD_SIGNATURE in _journal_head_rejection_detail(
        statement_verifier, sign_journal_head(forger, HEAD)
    )


def test_statement_of_another_mesh_is_rejected(statement_verifier: StatementVerifier) -> None:
    beat = sign_leader_heartbeat(get_shared_ca_issuer(), replace(BEAT, mesh_id="ef" * 16))
    head = sign_journal_head(get_shared_ca_issuer(), replace(HEAD, mesh_id="ef" * 16))
    assert "another mesh" in _heartbeat_rejection_detail(statement_verifier, beat)
    assert "another mesh" in _journal_head_rejection_detail(statement_verifier, head)


def test_heartbeat_and_journal_head_signatures_are_not_interchangeable(
    statement_verifier: StatementVerifier,
) -> None:
    beat, head = (
        sign_leader_heartbeat(get_shared_ca_issuer(), BEAT),
        sign_journal_head(get_shared_ca_issuer(), HEAD),
    )
    posing_beat = SignedPrimaryHeartbeat(head.body, head.signature)
    assert Reason.STATEMENT_BAD_SIGNATURE in _heartbeat_rejection_detail(
        statement_verifier, posing_beat
    )
    posing_head = SignedJournalHead(beat.body, beat.signature)
    assert Reason.STATEMENT_BAD_SIGNATURE in _journal_head_rejection_detail(
        statement_verifier, posing_head
    )


@pytest.mark.parametrize("context", [b"", b"certmesh bundle 1\x00", b"certmesh head 1\x00"])
def test_heartbeat_signed_with_wrong_context_prefix_is_rejected(
    statement_verifier: StatementVerifier, context: bytes
) -> None:
    raw = encode_untagged_struct(BEAT)
    signed = SignedPrimaryHeartbeat(raw, get_shared_ca_issuer().sign(context + raw))
    assert Reason.STATEMENT_BAD_SIGNATURE in _heartbeat_rejection_detail(statement_verifier, signed)


def test_signature_context_prefixes_are_stable(statement_verifier: StatementVerifier) -> None:
    beat, head = encode_untagged_struct(BEAT), encode_untagged_struct(HEAD)
    beat_signature = get_shared_ca_issuer().sign(b"certmesh beat 1\x00" + beat)
    head_signature = get_shared_ca_issuer().sign(b"certmesh head 1\x00" + head)
    assert (
        statement_verifier.verify_leader_heartbeat(SignedPrimaryHeartbeat(beat, beat_signature))
        == BEAT
    )
    assert statement_verifier.verify_journal_head(SignedJournalHead(head, head_signature)) == HEAD


def test_heartbeat_with_flipped_bit_is_rejected(statement_verifier: StatementVerifier) -> None:
    signed = sign_leader_heartbeat(get_shared_ca_issuer(), BEAT)
    statement_verifier.verify_leader_heartbeat(signed)
    for field in ("body", "signature"):
        raw = getattr(signed, field)
        for index in range(len(raw)):
            flipped = bytearray(raw)
            flipped[index] ^= 1 << (index % 8)
            _heartbeat_rejection_detail(
                statement_verifier, replace(signed, **{field: bytes(flipped)})
            )


@pytest.mark.parametrize("raw", [b"", b"\x00" * 16, b"\xff" * 128])
@pytest.mark.parametrize("field", ["body", "signature"])
def test_statement_with_garbage_field_is_rejected(
    statement_verifier: StatementVerifier, field: str, raw: bytes
) -> None:
    _heartbeat_rejection_detail(
        statement_verifier,
        replace(sign_leader_heartbeat(get_shared_ca_issuer(), BEAT), **{field: raw}),
    )
    _journal_head_rejection_detail(
        statement_verifier, replace(sign_journal_head(get_shared_ca_issuer(), HEAD), **{field: raw})
    )


def test_cached_heartbeat_with_foreign_signature_is_rejected(
    statement_verifier: StatementVerifier,
) -> None:
    signed = sign_leader_heartbeat(get_shared_ca_issuer(), BEAT)
    assert statement_verifier.verify_leader_heartbeat(signed) == BEAT
    foreign = sign_leader_heartbeat(make_issuer_for_ca(create_test_ca()), BEAT)
    assert "signature" in _heartbeat_rejection_detail(
        statement_verifier, replace(signed, signature=foreign.signature)
    )


def test_correctly_signed_body_of_wrong_type_is_rejected(
    statement_verifier: StatementVerifier,
) -> None:
    raw = encode_untagged_struct(HEAD)
    signed = SignedPrimaryHeartbeat(raw, get_shared_ca_issuer().sign(b"certmesh beat 1\x00" + raw))
    assert "cannot decode" in _heartbeat_rejection_detail(statement_verifier, signed)


def test_heartbeat_with_unknown_fields_is_accepted(
    statement_verifier: StatementVerifier,
) -> None:
    """Fields from a newer release are ignored but still covered by the signature."""
    raw = msgspec.msgpack.encode(
        {**msgspec.msgpack.decode(encode_untagged_struct(BEAT)), "added_later": 1}
    )
    signature = get_shared_ca_issuer().sign(b"certmesh beat 1\x00" + raw)
    assert (
        statement_verifier.verify_leader_heartbeat(SignedPrimaryHeartbeat(raw, signature)) == BEAT
    )


def test_repeated_heartbeat_is_verified_once(
    verification_counting_key: VerificationCountingKey,
) -> None:
    statements = StatementVerifier(authority().issuing, MESH_ID)
    signed = sign_leader_heartbeat(get_shared_ca_issuer(), BEAT)
    for _ in range(30):
        again = msgspec.msgpack.decode(msgspec.msgpack.encode(signed), type=SignedPrimaryHeartbeat)
        assert statements.verify_leader_heartbeat(again) == BEAT
    assert verification_counting_key.verified == 1


def test_rejected_heartbeats_are_not_cached_and_evict_nothing(
    verification_counting_key: VerificationCountingKey,
) -> None:
    statements = StatementVerifier(authority().issuing, MESH_ID)
    genuine = sign_leader_heartbeat(get_shared_ca_issuer(), BEAT)
    statements.verify_leader_heartbeat(genuine)
    forged = replace(
        genuine,
        signature=sign_leader_heartbeat(make_issuer_for_ca(create_test_ca()), BEAT).signature,
    )
    for number in range(CACHE_SIZE + 1):
        body = encode_untagged_struct(replace(BEAT, number=number))
        _heartbeat_rejection_detail(statements, replace(forged, body=body))
    before = verification_counting_key.verified
    statements.verify_leader_heartbeat(genuine)
    assert verification_counting_key.verified == before
    _heartbeat_rejection_detail(statements, forged)
    assert verification_counting_key.verified == before + 1


def test_verifier_cache_evicts_oldest_entry(
    verification_counting_key: VerificationCountingKey,
) -> None:
    statements = StatementVerifier(authority().issuing, MESH_ID)
    signed = [
        sign_leader_heartbeat(get_shared_ca_issuer(), replace(BEAT, number=n))
        for n in range(CACHE_SIZE + 1)
    ]
    for each in signed:
        statements.verify_leader_heartbeat(each)
    before = verification_counting_key.verified
    statements.verify_leader_heartbeat(signed[-1])
    assert verification_counting_key.verified == before
    statements.verify_leader_heartbeat(signed[0])
    assert verification_counting_key.verified == before + 1


def test_verifier_with_invalid_certificate_raises_value_error() -> None:
    with pytest.raises(ValueError, match="not a valid"):
        StatementVerifier(b"rubbish", MESH_ID)
