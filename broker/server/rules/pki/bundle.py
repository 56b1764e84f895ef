"""Sign and verify trust bundles, which carry the roster to nodes over untrusted paths.

A bundle is trusted only if it chains to the root that the node pinned when it joined, or to an
additional root announced by an earlier verified bundle during a rollover. The issuing certificate
in the bundle is just a link in that chain. The `roots` of a verified bundle are the only way a node
comes to trust another root; `authority.keys.rollover_phases` decides which one it pins.

The signature covers a context label as well as the body, so that no other signature by the issuing
key can be passed off as a bundle.
"""

from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec

from broker.common.errors import BundleRejectedError, MeshError
from broker.server.rules.pki.authority import compute_sha256_fingerprint
from broker.server.rules.pki.chain import (
    check_is_ca,
    check_issued_by,
    check_validity_period,
    get_p256_public_key,
    parse_der_certificate,
)
from broker.server.rules.pki.issuer import Issuer
from broker.wire.codec import decode_untagged_struct, encode_untagged_struct
from broker.wire.hosts.roster import BUNDLE_LABEL, SignedTrustBundle, TrustBundleContents

CONTEXT = BUNDLE_LABEL


def sign_bundle(issuer: Issuer, body: TrustBundleContents) -> SignedTrustBundle:
    """Sign `body` with the issuing key and attach the issuing certificate."""
    raw = encode_untagged_struct(body)
    return SignedTrustBundle(
        body=raw, issuing=issuer.issuing_der, signature=issuer.sign(CONTEXT + raw)
    )


def verify_bundle(
    signed: SignedTrustBundle,
    *,
    root: bytes,
    pin: str,
    mesh_id: str,
    now: int,
    others: tuple[bytes, ...] = (),
) -> TrustBundleContents:
    """Verify that a bundle was signed under a trusted root of this mesh, and return its body.

    The caller must check that it is newer than the current bundle.

    Args:
        signed: The untrusted bundle, as received.
        root: The pinned root certificate, DER.
        pin: The expected hex SHA-256 of `root`.
        mesh_id: This node's mesh.
        now: Wall-clock time for checking the chain's validity.
        others: Additional trusted roots, DER. The bundle's pin must match the root it chains to.

    Raises:
        BundleRejectedError: A check failed; the detail says which.
    """
    if compute_sha256_fingerprint(root) != pin:
        raise BundleRejectedError("the local root certificate does not match the pin")
    signing_root = _find_signing_root(signed, (root, *others), now)
    issuing = _verify_issuing_certificate(signed.issuing, signing_root, now)
    try:
        get_p256_public_key(issuing).verify(
            signed.signature, CONTEXT + signed.body, ec.ECDSA(hashes.SHA256())
        )
    except InvalidSignature:
        raise BundleRejectedError("the bundle's signature is invalid") from None
    try:
        body = decode_untagged_struct(signed.body, TrustBundleContents)
    except MeshError as error:
        raise BundleRejectedError(f"cannot decode the bundle's body: {error.detail}") from None
    if body.mesh_id != mesh_id:
        raise BundleRejectedError("the bundle belongs to another mesh")
    if body.pin != compute_sha256_fingerprint(signing_root):
        raise BundleRejectedError(
            "the bundle's pin does not match the root certificate it was signed under"
        )
    _validate_extra_cas_in_bundle(body, signing_root, now)
    return body


def _find_signing_root(signed: SignedTrustBundle, roots: tuple[bytes, ...], now: int) -> bytes:
    """Return the trusted root that signed the issuing certificate, or else the pinned root."""
    certificate = _parse_and_validate_ca_certificate(signed.issuing, "issuing", now)
    for root in roots:
        try:
            check_issued_by(certificate, parse_der_certificate(root))
        except ValueError:
            continue
        return root
    return roots[0]


def _validate_extra_cas_in_bundle(body: TrustBundleContents, anchor: bytes, now: int) -> None:
    """Reject a bundle whose additional roots or issuing certificates are invalid."""
    roots = [_parse_and_validate_ca_certificate(anchor, "root", now)]
    for der in body.roots:
        root = _parse_and_validate_ca_certificate(der, "additional root", now)
        _require_signed_by_any_parent_ca(root, [root], "additional root")
        roots.append(root)
    for der in body.issuers:
        _require_signed_by_any_parent_ca(
            _parse_and_validate_ca_certificate(der, "additional issuing", now),
            roots,
            "additional issuing",
        )


def _require_signed_by_any_parent_ca(
    certificate: x509.Certificate, parents: list[x509.Certificate], label: str
) -> None:
    for parent in parents:
        try:
            check_issued_by(certificate, parent)
        except ValueError:
            continue
        return
    raise BundleRejectedError(
        f"the bundle's {label} certificate was not signed by any root in the bundle"
    )


def _verify_issuing_certificate(issuing: bytes, root: bytes, now: int) -> x509.Certificate:
    certificate = _parse_and_validate_ca_certificate(issuing, "issuing", now)
    anchor = _parse_and_validate_ca_certificate(root, "root", now)
    try:
        check_issued_by(certificate, anchor)
    except ValueError as error:
        raise BundleRejectedError(f"the bundle's issuing certificate is invalid: {error}") from None
    return certificate


def _parse_and_validate_ca_certificate(der: bytes, label: str, now: int) -> x509.Certificate:
    try:
        certificate = parse_der_certificate(der)
        check_is_ca(certificate)
        check_validity_period(certificate, now)
    except ValueError as error:
        raise BundleRejectedError(f"the bundle's {label} certificate is invalid: {error}") from None
    return certificate
