"""Sign and verify the statements that nodes relay on behalf of the CA.

There are four kinds: leader heartbeats, journal heads, host names, and mandates (permission for
another machine to renew a member). A statement is trusted, whichever node relays it, if the issuing
key signed it for this mesh. Freshness is not checked here: the caller must check that a heartbeat
or head is newer than the one it has. The signature covers a context label as well as the body, so
that one kind of statement cannot be passed off as another. Only verified statements are cached, so
a flood of forgeries cannot evict the genuine ones.
"""

import contextlib
import functools
from collections.abc import Callable, Sequence

from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec

from broker.common.errors import ClaimRejectedError, MeshError
from broker.server.rules.pki.chain import get_p256_public_key, parse_der_certificate
from broker.server.rules.pki.issuer import Issuer
from broker.wire.cluster import signed_statements as wire
from broker.wire.codec import decode_untagged_struct, encode_untagged_struct
from broker.wire.reasons import Reason

BEAT = "beat"
HEAD = "head"
NAME = "name"
MANDATE = "mandate"
CACHE_SIZE = 256
"""Cache size per kind of statement. The same heartbeat arrives through many members."""

_ECDSA = ec.ECDSA(hashes.SHA256())


def sign_leader_heartbeat(
    issuer: Issuer, beat: wire.PrimaryHeartbeat
) -> wire.SignedPrimaryHeartbeat:
    raw = encode_untagged_struct(beat)
    return wire.SignedPrimaryHeartbeat(
        body=raw, signature=issuer.sign(_make_domain_separation_prefix(BEAT) + raw)
    )


def sign_journal_head(
    issuer: Issuer, statement: wire.JournalHeadStatement
) -> wire.SignedJournalHead:
    raw = encode_untagged_struct(statement)
    return wire.SignedJournalHead(
        body=raw, signature=issuer.sign(_make_domain_separation_prefix(HEAD) + raw)
    )


def sign_host_name_statement(
    issuer: Issuer, statement: wire.MemberNameStatement
) -> wire.SignedMemberName:
    raw = encode_untagged_struct(statement)
    return wire.SignedMemberName(
        body=raw, signature=issuer.sign(_make_domain_separation_prefix(NAME) + raw)
    )


def sign_renewal_authorization(
    issuer: Issuer, statement: wire.RenewalAuthorization
) -> wire.SignedRenewalAuthorization:
    """Sign a statement that allows another machine to renew one member's certificate."""
    raw = encode_untagged_struct(statement)
    return wire.SignedRenewalAuthorization(
        body=raw, signature=issuer.sign(_make_domain_separation_prefix(MANDATE) + raw)
    )


class StatementVerifier:
    """Verifies one mesh's signed statements.

    Create a new one when the issuing certificate changes.

    Each method returns the decoded statement or raises `ClaimRejectedError`.

    Args:
        issuing_der: An issuing certificate that the node has already verified.
        mesh_id: This node's mesh.
        others: Additional issuing certificates that are trusted during a rollover.

    Raises:
        ValueError: A certificate is malformed or does not have a P-256 key.
    """

    def __init__(self, issuing_der: bytes, mesh_id: str, *others: bytes) -> None:
        keys = [get_p256_public_key(parse_der_certificate(der)) for der in (issuing_der, *others)]
        self._beats = [_make_verifier(key, mesh_id, BEAT, wire.PrimaryHeartbeat) for key in keys]
        self._heads = [
            _make_verifier(key, mesh_id, HEAD, wire.JournalHeadStatement) for key in keys
        ]
        self._names = [_make_verifier(key, mesh_id, NAME, wire.MemberNameStatement) for key in keys]
        self._mandates = [
            _make_verifier(key, mesh_id, MANDATE, wire.RenewalAuthorization) for key in keys
        ]

    def verify_leader_heartbeat(self, signed: wire.SignedPrimaryHeartbeat) -> wire.PrimaryHeartbeat:
        """Verify and decode a leader heartbeat."""
        return _verify_with_any_key(self._beats, signed.body, signed.signature)

    def verify_journal_head(self, signed: wire.SignedJournalHead) -> wire.JournalHeadStatement:
        """Verify and decode a primary's statement of its journal head."""
        return _verify_with_any_key(self._heads, signed.body, signed.signature)

    def verify_host_name_statement(self, signed: wire.SignedMemberName) -> wire.MemberNameStatement:
        """Verify and decode a statement of a member's current host name."""
        return _verify_with_any_key(self._names, signed.body, signed.signature)

    def verify_renewal_authorization(
        self, signed: wire.SignedRenewalAuthorization
    ) -> wire.RenewalAuthorization:
        """Verify and decode a renewal delegation (mandate). The caller must check its expiry."""
        return _verify_with_any_key(self._mandates, signed.body, signed.signature)


def _verify_with_any_key[T](
    verifiers: Sequence[Callable[[bytes, bytes], T]], body: bytes, signature: bytes
) -> T:
    """Return the result of the first verifier that accepts; else raise the last one's error."""
    *earlier, last = verifiers
    for verify in earlier:
        with contextlib.suppress(ClaimRejectedError):
            return verify(body, signature)
    return last(body, signature)


def _make_verifier[
    S: (
        wire.PrimaryHeartbeat,
        wire.JournalHeadStatement,
        wire.MemberNameStatement,
        wire.RenewalAuthorization,
    )
](
    key: ec.EllipticCurvePublicKey, mesh_id: str, label: str, statement_type: type[S]
) -> Callable[[bytes, bytes], S]:
    context = _make_domain_separation_prefix(label)

    # The signature is part of the cache key. Otherwise a known body with a bad signature would be
    # accepted here, relayed, and rejected by every other node.
    @functools.lru_cache(maxsize=CACHE_SIZE)
    def verify_and_decode(body: bytes, signature: bytes) -> S:
        try:
            key.verify(signature, context + body, _ECDSA)
        except InvalidSignature:
            raise ClaimRejectedError(
                f"the signed {label} has an invalid signature",
                reason=Reason.STATEMENT_BAD_SIGNATURE,
            ) from None
        try:
            statement = decode_untagged_struct(body, statement_type)
        except MeshError as error:
            raise ClaimRejectedError(f"cannot decode the signed {label}: {error.detail}") from None
        if statement.mesh_id != mesh_id:
            raise ClaimRejectedError(f"the signed {label} belongs to another mesh")
        return statement

    return verify_and_decode


def _make_domain_separation_prefix(label: str) -> bytes:
    return f"certmesh {label} 1\x00".encode()
