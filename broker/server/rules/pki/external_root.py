"""Cross-sign the mesh's root with an external root that devices already trust.

The external root signs a certificate for the subject and key of the mesh's root (a
cross-certificate, RFC 5280 3.2). Services send it in their chain, so a client that trusts only the
external root can build a path. Nothing in the mesh trusts the external root, so its other
certificates are not accepted. The cross-certificate is limited to serverAuth, so members cannot
authenticate as clients to systems that trust the external root, such as an OpenVPN server (RFC 5280
4.2.1.12; every CA in a path must allow the purpose).
"""

import warnings
from collections.abc import Callable, Iterable, Sequence
from datetime import datetime

import msgspec
from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.hazmat.primitives.serialization import Encoding, load_der_private_key
from cryptography.x509.oid import ExtendedKeyUsageOID, PublicKeyAlgorithmOID

from broker.common.certfiles.contents import format_subject
from broker.common.certfiles.pem import split_concatenated_der
from broker.common.certfiles.x509_fields import (
    PARSE_ERRORS,
    get_extension,
    load_third_party_certificate,
)
from broker.common.errors import FileRejectedError
from broker.common.sentences import Command
from broker.server.rules.pki.chain import STRICT_ERRORS, convert_to_utc_datetime
from broker.server.rules.pki.csr import RSA_BITS_MIN
from broker.wire.monitoring.problems import Problem, ProblemCode, build_warning

MESH_CA_DEPTH = 2
"""Number of CAs between an external root and a leaf: the mesh's root and its issuing CA."""
TLS_USAGES = frozenset(
    {ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.ANY_EXTENDED_KEY_USAGE}
)

SERVER_AUTH_ONLY = x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH])

WEAK_HASHES = frozenset({"md5", "sha1"})
NEW_ROOT_HINT = "do without --root, and install the mesh's own root on your devices"

SignerKey = rsa.RSAPrivateKey | ec.EllipticCurvePrivateKey


class RequiredCASubjectNames(msgspec.Struct, frozen=True):
    """The subject names that the mesh's CAs need to fit an external root's path length limit.

    A field is None where any subject will do.

    A self-issued certificate does not count toward a path length constraint (RFC 5280 4.2.1.9).
    OpenSSL and browsers implement this; Go and GnuTLS count it anyway.
    """

    root: x509.Name | None = None
    issuing: x509.Name | None = None


def build_chain_to_external_root(
    certificates: Sequence[bytes], key: bytes = b""
) -> tuple[bytes, ...]:
    """Build the chain from the external signing certificate up to its root.

    Args:
        certificates: DER certificates from the user's files.
        key: The signer's PKCS #8 key. Without it, the first certificate is the signer.

    Raises:
        FileRejectedError: No certificate is a CA that can sign, or the chain is incomplete.
    """
    known = [_parse_supplied_certificate(der) for der in dict.fromkeys(certificates)]
    signers = known[:1]
    if key and known:
        public_key = load_der_private_key(key, password=None).public_key()
        signers = [cert for cert in known if cert.public_key() == public_key]
    if not signers:
        raise FileRejectedError(
            f"the private key does not match {', '.join(map(format_subject, certificates))}",
            hint="specify the private key of this root certificate",
        )
    # Check this first, so that a server certificate is reported as such and not as an incomplete
    # chain.
    _require_ca_can_sign_certificates(signers[0])
    chain = _build_chain_to_root(signers[0], known)
    for cert in chain:
        _require_ca_can_sign_certificates(cert)
    if compute_remaining_path_length(chain) == -1:
        raise FileRejectedError(
            f"{_format_subject(chain[0])} cannot sign CA certificates: a path length constraint "
            "in its "
            "chain forbids it",
            hint="sign with the root certificate instead",
        )
    return tuple(cert.public_bytes(Encoding.DER) for cert in chain)


def get_ca_subjects_for_path_length(chain: Iterable[bytes]) -> RequiredCASubjectNames:
    """Return the subjects that a new mesh's CAs need to satisfy the chain's path length limit."""
    certificates = [_parse_certificate(der) for der in chain]
    allowed = compute_remaining_path_length(certificates)
    if allowed is None or allowed >= MESH_CA_DEPTH:
        return RequiredCASubjectNames()
    name = certificates[0].subject
    return RequiredCASubjectNames(root=name, issuing=name if allowed == 0 else None)


def list_tls_client_compatibility_warnings(
    names: RequiredCASubjectNames, *, signs: bool = True
) -> tuple[Problem, ...]:
    """Return warnings about TLS clients that will reject the cross-signed chain.

    `signs` is whether the external root's private key is available. Without that key, certmesh
    cannot sign the shorter certification path that Go clients need.
    """
    if names.root is None:
        return ()
    libraries = "GnuTLS" if signs and names.issuing is None else "Go and GnuTLS"
    effect = f"{libraries} clients will reject the cross-signed chain"
    if names.issuing is not None:
        effect += ", and Java clients will reject the mesh's own root"
    text = (
        f"the old root's path length constraint is too small: {effect} (docs/recipes/other-cas.md)"
    )
    return (build_warning(ProblemCode.CROSS_SIGNATURE_PATH_LENGTH, text),)


def compute_remaining_path_length(chain: Sequence[x509.Certificate]) -> int | None:
    """Return how many CAs are allowed below the chain's first certificate; None if unlimited."""
    allowed: int | None = None
    for depth, cert in enumerate(chain):
        length = _get_basic_constraints(cert).path_length
        if length is not None:
            allowed = length - depth if allowed is None else min(allowed, length - depth)
    return allowed if allowed is None else max(allowed, -1)


def has_path_length_constraint(cross: bytes, root: bytes) -> bool:
    """Return whether any CA above the cross-certificate has a path length constraint."""
    _, *parents = (*split_concatenated_der(cross), *split_concatenated_der(root))
    return any(
        _get_basic_constraints(cert).path_length is not None
        for cert in map(_parse_certificate, parents)
    )


def cross_sign_mesh_root(
    chain: tuple[bytes, ...], key: bytes, mesh: tuple[bytes, bytes], serials: tuple[int, int]
) -> bytes:
    """Cross-sign the mesh's root and return the extra chain to serve, as concatenated DER.

    Args:
        chain: The result of `build_chain_to_external_root`.
        key: The PKCS #8 private key of the chain's first certificate.
        mesh: The mesh's root and issuing certificates.
        serials: Random serial numbers.
    """
    signer = _parse_certificate(chain[0])
    if signer.subject.public_bytes() not in signer.tbs_certificate_bytes:
        # Go and NSS compare issuer names byte by byte.
        raise FileRejectedError(
            f"cannot reproduce the encoding of the subject of {_format_subject(signer)}",
            hint=t"sign with the old CA's own tools: use --request FILE, or "
            t"{Command('certmesh ca request')}",
        )
    root, issuing = map(_parse_certificate, mesh)
    signing = _load_signing_key(key)
    not_after = min(root.not_valid_after_utc, signer.not_valid_after_utc)
    certificates = [
        _issue_cross_certificate(signer, root, serials[0], signing, not_after),
        *chain[:-1],
    ]
    if get_ca_subjects_for_path_length(chain).root is not None:
        # Go counts self-issued CAs too, so append a shorter path that certifies the issuing CA
        # directly. It stays valid as long as the root, because renewing the issuing certificate
        # keeps its key.
        certificates.append(
            _issue_cross_certificate(signer, issuing, serials[1], signing, not_after)
        )
    return b"".join(certificates)


def create_cross_sign_csr(root: bytes, root_key: bytes) -> bytes:
    """Return a PKCS #10 CSR (DER) for cross-signing the mesh's root."""
    subject = x509.load_der_x509_certificate(root)
    builder = x509.CertificateSigningRequestBuilder().subject_name(subject.subject)
    for extension in subject.extensions:
        if not isinstance(extension.value, x509.ExtendedKeyUsage):
            builder = builder.add_extension(extension.value, critical=extension.critical)
    builder = builder.add_extension(SERVER_AUTH_ONLY, critical=False)
    return builder.sign(_load_signing_key(root_key), hashes.SHA256()).public_bytes(Encoding.DER)


def validate_cross_certificate(
    signed: Sequence[bytes], known: Sequence[bytes], mesh: tuple[bytes, bytes], now: int
) -> tuple[bytes, bytes]:
    """Validate a signed cross-certificate; return the chain to serve and the external root.

    Args:
        signed: The certificates returned by the external CA.
        known: The external root and its intermediates.
        mesh: The mesh's root and issuing certificates.
        now: Wall-clock time.

    Raises:
        FileRejectedError: Clients would reject it. The error explains what the signer must change.
    """
    mesh_root, issuing = map(_parse_certificate, mesh)
    certificates = [_parse_supplied_certificate(der) for der in dict.fromkeys((*signed, *known))]
    candidates = [cert for cert in certificates if _is_cross_certificate_for(cert, mesh_root)]
    if not candidates:
        names = ", ".join(map(format_subject, signed))
        raise FileRejectedError(
            f"the file contains no certificate for this mesh's root key, only {names}",
            hint=t"sign this mesh's CSR; to create it, run: {Command('certmesh ca request')}",
        )
    cross = max(candidates, key=lambda cert: cert.not_valid_after_utc)
    for problem in _find_cross_certificate_problems(cross, mesh_root, now):
        raise FileRejectedError(
            f"the cross-signed certificate {problem}",
            hint=t"sign the CSR again with the command shown by: {Command('certmesh ca request')}",
        )
    *served, external_root = chain = _build_chain_to_root(cross, certificates)
    if not served:
        raise FileRejectedError(
            "the certificate for this mesh's root key is self-signed",
            hint=t"sign the CSR with the command shown by: {Command('certmesh ca request')}",
        )
    for cert in chain[1:]:
        _require_ca_can_sign_certificates(cert)
    require_chain_valid_at((cert.public_bytes(Encoding.DER) for cert in chain), now)
    # Include a cross-certificate for the issuing CA if there is one; see `cross_sign_mesh_root`.
    served += [
        cert
        for cert in certificates
        if _is_cross_certificate_for(cert, issuing) and _is_signed_by(cert, chain[1])
    ]
    allowed = compute_remaining_path_length(chain[1:])
    needed = sum(cert.subject != cross.issuer for cert in (mesh_root, issuing))
    if allowed is not None and allowed < needed:
        raise FileRejectedError(
            f"{_format_subject(external_root)} allows {allowed} intermediate CAs, "
            f"but this mesh needs {needed}",
            hint=t"create the mesh under this root, so that its CA subjects fit the limit: "
            t"{Command('certmesh init --root')}",
        )
    return b"".join(cert.public_bytes(Encoding.DER) for cert in served), external_root.public_bytes(
        Encoding.DER
    )


def _find_cross_certificate_problems(
    cross: x509.Certificate, mesh_root: x509.Certificate, now: int
) -> Iterable[str]:
    """Yield each reason why clients would reject a cross-certificate, as a verb phrase."""
    if cross.subject != mesh_root.subject:
        yield (
            f"has the subject {cross.subject.rfc4514_string()} instead of "
            f"{mesh_root.subject.rfc4514_string()}: the CSR's subject must not be changed"
        )
    yield from _find_key_usage_problems(cross)
    key_id, expected = (
        get_extension(cert, x509.SubjectKeyIdentifier) for cert in (cross, mesh_root)
    )
    if key_id is not None and key_id != expected:
        yield "has a different subject key identifier than the CSR"
    if weak_hash := _get_weak_signature_hash_name(cross):
        yield f"is signed with {weak_hash}, which clients reject: use SHA-256"
    begin = cross.not_valid_before_utc
    end = cross.not_valid_after_utc
    if not begin <= convert_to_utc_datetime(now) <= end:
        yield f"is valid only from {begin:%Y-%m-%d %H:%M} to {end:%Y-%m-%d %H:%M} UTC"


def _find_key_usage_problems(cross: x509.Certificate) -> Iterable[str]:
    basic = _get_basic_constraints(cross)
    if not basic.ca:
        yield "is a server certificate (CA:FALSE), not a CA certificate"
    if basic.path_length == 0:
        yield "has pathlen:0, which allows no CA below it: use pathlen:1 or more"
    usage = get_extension(cross, x509.KeyUsage)
    if usage is not None and not usage.key_cert_sign:
        yield "lacks keyCertSign in its key usage"
    extended = get_extension(cross, x509.ExtendedKeyUsage)
    if extended is not None and not TLS_USAGES & set(extended):
        yield "has an extended key usage that does not allow TLS servers"


def _is_cross_certificate_for(cert: x509.Certificate, mesh_root: x509.Certificate) -> bool:
    return cert.public_key() == mesh_root.public_key() and cert != mesh_root


def _build_chain_to_root(
    first: x509.Certificate, known: Sequence[x509.Certificate]
) -> list[x509.Certificate]:
    chain = [first]
    while chain[-1].subject != chain[-1].issuer or not _is_signed_by(chain[-1], chain[-1]):
        parents = [cert for cert in known if cert not in chain and _is_signed_by(chain[-1], cert)]
        if not parents:
            name = chain[-1].issuer.rfc4514_string()
            raise FileRejectedError(
                f"{_format_subject(chain[-1])} was signed by {name}, whose certificate is missing",
                hint="add the full chain to the file, up to the root that devices trust",
            )
        chain.append(parents[0])
    return chain


def _is_signed_by(child: x509.Certificate, parent: x509.Certificate) -> bool:
    if child.issuer != parent.subject:
        return False
    try:
        child.verify_directly_issued_by(parent)
    except InvalidSignature:
        return False
    except PARSE_ERRORS:
        # The library cannot verify old algorithms, but clients do not verify a root's
        # self-signature either. A key type that does not match the signature also ends up here.
        if child == parent:
            return bool(_get_weak_signature_hash_name(child)) or _has_rsa_pss_key(child)
        if weak_hash := _get_weak_signature_hash_name(child):
            raise FileRejectedError(
                f"{_format_subject(child)} is signed with {weak_hash}, which clients reject",
                hint="sign it again with SHA-256, or use the root certificate and its key",
            ) from None
        return _has_rsa_pss_key(parent)  # rejected later, with the right reason
    return True


def _get_weak_signature_hash_name(cert: x509.Certificate) -> str:
    try:
        algorithm = cert.signature_hash_algorithm
    except PARSE_ERRORS:
        return "an unknown algorithm"
    return algorithm.name if algorithm is not None and algorithm.name in WEAK_HASHES else ""


def _has_rsa_pss_key(cert: x509.Certificate) -> bool:
    return cert.public_key_algorithm_oid == PublicKeyAlgorithmOID.RSASSA_PSS


def _require_ca_can_sign_certificates(cert: x509.Certificate) -> None:
    usage = get_extension(cert, x509.KeyUsage)
    cause = ""
    if not _get_basic_constraints(cert).ca:
        has_extension = get_extension(cert, x509.BasicConstraints) is not None
        cause = "it has CA:FALSE" if has_extension else "it has no basicConstraints extension"
    elif usage is not None and not usage.key_cert_sign:
        cause = "its key usage lacks keyCertSign"
    if cause:
        raise FileRejectedError(
            f"{_format_subject(cert)} is not a CA certificate: {cause}",
            hint="specify the root certificate that your devices trust",
        )
    key = cert.public_key()
    extended = get_extension(cert, x509.ExtendedKeyUsage)
    if isinstance(key, rsa.RSAPublicKey) and key.key_size < RSA_BITS_MIN:
        cause = f"has a {key.key_size}-bit RSA key, which clients reject"
    elif _has_rsa_pss_key(cert):
        cause = "has an RSA-PSS key, which browsers and Go do not support"
    elif extended is not None and ExtendedKeyUsageOID.SERVER_AUTH not in extended:
        cause = "cannot certify TLS servers: its extended key usage lacks serverAuth"
    if cause:
        raise FileRejectedError(f"{_format_subject(cert)} {cause}", hint=NEW_ROOT_HINT)


def require_chain_valid_at(chain: Iterable[bytes], now: int) -> None:
    """Raise `FileRejectedError` if a certificate has expired or is not valid yet."""
    for cert in map(_parse_certificate, chain):
        begin = cert.not_valid_before_utc
        end = cert.not_valid_after_utc
        if not begin <= convert_to_utc_datetime(now) <= end:
            raise FileRejectedError(
                f"{_format_subject(cert)} is valid only from {begin:%Y-%m-%d %H:%M} to "
                f"{end:%Y-%m-%d %H:%M} UTC",
                hint=f"check this machine's clock; if it is right, {NEW_ROOT_HINT}",
            )


def _issue_cross_certificate(
    issuer: x509.Certificate,
    subject: x509.Certificate,
    serial: int,
    key: SignerKey,
    not_after: datetime,
) -> bytes:
    """Issue a serverAuth-only cross-certificate with `subject`'s name, key and extensions.

    It has no CRL distribution point, because only the external CA can publish that CRL.
    """
    builder = (
        x509.CertificateBuilder()
        .subject_name(subject.subject)
        .issuer_name(issuer.subject)
        .public_key(subject.public_key())
        .serial_number(serial)
        .not_valid_before(max(subject.not_valid_before_utc, issuer.not_valid_before_utc))
        .not_valid_after(not_after)
    )
    for extension in subject.extensions:
        if not isinstance(
            extension.value,
            x509.AuthorityKeyIdentifier | x509.ExtendedKeyUsage | x509.CRLDistributionPoints,
        ):
            builder = builder.add_extension(extension.value, critical=extension.critical)
    builder = builder.add_extension(SERVER_AUTH_ONLY, critical=False)
    # RFC 5280 4.2.1.1 requires an authority key identifier even if an old root states none.
    issuer_key_id = get_extension(issuer, x509.SubjectKeyIdentifier)
    issuer_key_id = issuer_key_id or x509.SubjectKeyIdentifier.from_public_key(key.public_key())
    authority_key_id = x509.AuthorityKeyIdentifier(issuer_key_id.digest, None, None)
    builder = builder.add_extension(authority_key_id, critical=False)
    return builder.sign(key, hashes.SHA256()).public_bytes(Encoding.DER)


def _load_signing_key(key: bytes) -> SignerKey:
    private_key = load_der_private_key(key, password=None)
    if not isinstance(private_key, SignerKey):
        raise FileRejectedError(
            "the root's key is not an RSA or elliptic-curve key",
            hint=NEW_ROOT_HINT,
        )
    return private_key


def _get_basic_constraints(cert: x509.Certificate) -> x509.BasicConstraints:
    """Return the basic constraints. Without them, only a version 1 root is a CA."""
    is_old_root = cert.version == x509.Version.v1 and cert.subject == cert.issuer
    return get_extension(cert, x509.BasicConstraints) or x509.BasicConstraints(
        ca=is_old_root, path_length=None
    )


def _parse_certificate(der: bytes) -> x509.Certificate:
    try:
        certificate = load_third_party_certificate(der)
    except PARSE_ERRORS:
        raise FileRejectedError("one of the certificates cannot be read") from None
    return certificate


def _parse_supplied_certificate(der: bytes) -> x509.Certificate:
    """Parse all of a certificate from the user's files, so that later accesses cannot fail."""
    cert = _parse_certificate(der)
    parts: dict[str, Callable[[], object]] = {
        "subject or issuer": lambda: (cert.subject, cert.issuer),
        "public key": cert.public_key,
        "validity period": lambda: (cert.not_valid_before_utc, cert.not_valid_after_utc),
        "extensions": lambda: cert.extensions,
    }
    for part, read in parts.items():
        try:
            with warnings.catch_warnings(action="error", category=UserWarning):
                read()
        except STRICT_ERRORS as error:
            raise FileRejectedError(
                f"cannot use the {part} of one of the certificates: {str(error)[:200]}",
                hint=NEW_ROOT_HINT,
            ) from None
    return cert


def _format_subject(cert: x509.Certificate) -> str:
    return format_subject(cert.public_bytes(Encoding.DER))
