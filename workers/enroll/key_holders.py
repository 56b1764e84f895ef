"""Verify a trust bundle and find the nodes with the CA key, which alone may receive secrets.

A joining host has only the pin. That authenticates a bundle but does not show that it is current,
so the client asks every listed key holder for a newer one. A former key holder that replays an old
bundle would therefore have to block all of them.

`rules.pki.bundle` performs the same checks for members.
"""

from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import NameOID

from broker.common.certfiles.x509_fields import (
    PARSE_ERRORS,
    compute_sha256_fingerprint,
    format_serial,
    get_sans,
)
from broker.common.errors import BundleRejectedError, MeshError
from broker.common.sentences import Command, on_host
from broker.wire.codec import decode_untagged_struct
from broker.wire.hosts.roster import BUNDLE_LABEL, KeyHolder, SignedTrustBundle, TrustBundleContents
from broker.wire.node import NodeEndpoint
from workers.shared.certificates import leaf_validation

REJECTED_HINT = "this address may not belong to the CA; " + on_host(
    "the CA", t"{Command('certmesh status')}, then {Command('certmesh doctor')}"
)


def verify_trust_bundle(raw: bytes, root: bytes, now: int) -> TrustBundleContents:
    """Verify an untrusted bundle against the pinned root (DER) and return its body.

    `now` is the wall-clock time at which the chain must be valid.

    Raises:
        BundleRejectedError: Verification failed. The detail names the check.
    """
    try:
        signed = decode_untagged_struct(raw, SignedTrustBundle)
        issuing = leaf_validation.parse_certificate(signed.issuing, "issuing certificate")
        _check_issuing_certificate(
            issuing, leaf_validation.parse_certificate(root, "root certificate"), now
        )
        _check_trust_bundle_signature(issuing, signed)
        body = decode_untagged_struct(signed.body, TrustBundleContents)
        if body.pin != compute_sha256_fingerprint(root):
            raise BundleRejectedError("it names a different root certificate")
    except MeshError as error:
        raise BundleRejectedError(
            f"cannot verify the signed list of CA hosts: {error.detail}", hint=REJECTED_HINT
        ) from None
    return body


def is_newer_trust_bundle(body: TrustBundleContents, than: TrustBundleContents) -> bool:
    """Return whether `body` supersedes `than`, by term and then by sequence number."""
    return (body.head.term, body.bundle_sequence) > (than.head.term, than.bundle_sequence)


def find_by_certificate(body: TrustBundleContents, leaf: x509.Certificate) -> KeyHolder | None:
    """Return the unrevoked key holder that owns this certificate, or None.

    The match is by member ID, because an older certificate of another host may have the same name.
    """
    if format_serial(leaf) in body.revoked_serials:
        return None
    unrevoked = (
        holder for holder in body.key_holders if holder.member_id not in body.revoked_members
    )
    return next(
        (
            holder
            for holder in unrevoked
            if leaf_validation.is_issued_to_member(leaf, holder.member_id)
        ),
        None,
    )


def find_primary_endpoint(
    body: TrustBundleContents, claimed: NodeEndpoint | None
) -> NodeEndpoint | None:
    """Return the primary's endpoint from the trust bundle.

    The `claimed` primary is used if it is a key holder, and otherwise the primary that the bundle
    names.

    The bundle may predate the last failover, but the claim is unauthenticated. The addresses
    therefore always come from the bundle.
    """
    endpoints = {holder.endpoint.host: holder.endpoint for holder in body.key_holders}
    return endpoints.get(claimed.host if claimed is not None else "") or endpoints.get(
        body.head.primary
    )


def get_certified_host(leaf: x509.Certificate) -> str:
    """Return a display name for the owner of a certificate."""
    common = leaf.subject.get_attributes_for_oid(NameOID.COMMON_NAME)
    # A host name that is too long for the CN appears only as the first SAN.
    names = [str(part.value) for part in common] or get_sans(leaf)
    return names[0] if names else "an unnamed member"


def _check_issuing_certificate(issuing: x509.Certificate, root: x509.Certificate, now: int) -> None:
    try:
        basic = issuing.extensions.get_extension_for_class(x509.BasicConstraints).value
        usage = issuing.extensions.get_extension_for_class(x509.KeyUsage).value
    except PARSE_ERRORS:
        raise BundleRejectedError("its issuing certificate is not a CA certificate") from None
    if not basic.ca or not usage.key_cert_sign:
        raise BundleRejectedError("its issuing certificate is not a CA certificate")
    if not leaf_validation.is_signed_by(issuing, root):
        raise BundleRejectedError("its issuing certificate was not signed by the pinned root")
    if (
        not leaf_validation.to_unix_seconds(issuing.not_valid_before_utc)
        <= now
        <= leaf_validation.to_unix_seconds(issuing.not_valid_after_utc)
    ):
        raise BundleRejectedError(
            "its issuing certificate is expired or not yet valid; check the clock"
        )


def _check_trust_bundle_signature(issuing: x509.Certificate, signed: SignedTrustBundle) -> None:
    key = issuing.public_key()
    if not isinstance(key, ec.EllipticCurvePublicKey):
        raise BundleRejectedError("its issuing certificate does not have an EC key")
    try:
        key.verify(signed.signature, BUNDLE_LABEL + signed.body, ec.ECDSA(hashes.SHA256()))
    except InvalidSignature:
        raise BundleRejectedError("its signature is invalid") from None
