"""Verify a server's certificate chain as a TLS client does, and explain a rejection.

The verdict is OpenSSL's. This module adds the dates, so that the time can be an argument, and the
browsers' demand for a subject alternative name. The rest only looks for a reason that tells an
operator what to change. Other nodes are not verified here, but by the stricter rules of the mesh.
"""

from collections.abc import Iterator, Sequence
from datetime import UTC, datetime
from ipaddress import ip_address, ip_network
from typing import Final, Literal

import msgspec
from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.serialization import Encoding
from cryptography.x509.oid import PublicKeyAlgorithmOID

from broker.common.certfiles import openssl_verdict
from broker.common.certfiles.x509_fields import (
    PARSE_ERRORS,
    get_extension,
    get_sans,
    load_third_party_certificate,
)
from broker.common.text import replace_unprintable, truncate

CHAIN_LENGTH_MAX: Final = 8
"""Later certificates are ignored, which bounds the signature checks."""
NAME_LENGTH_MAX: Final = 60
DETAIL_LENGTH_MAX: Final = 240

MISSING_CROSS_CERTIFICATE: Final = (
    "clients that trust only the previous root reject it, because it has no cross-certificate"
)

_VERIFY_ERRORS: tuple[type[Exception], ...] = (InvalidSignature, *PARSE_ERRORS)
_RSA_KEYS: Final = (PublicKeyAlgorithmOID.RSAES_PKCS1_v1_5, PublicKeyAlgorithmOID.RSASSA_PSS)

# OpenSSL's X509_V_ERR_* values.
_NO_PATH_CODES: Final = frozenset({2, 7, 18, 19, 20, 21})
_NAME_CONSTRAINT_CODES: Final = frozenset({47, 48})
_INVALID_PURPOSE_CODE: Final = 26

ProblemKind = Literal[
    "unreadable",
    "validity",
    "usage",
    "missing_intermediate",
    "wrong_intermediate",
    "unknown_root",
    "unknown_issuer",
    "name_constraints",
    "invalid",
]
"""With `unknown_issuer`, the chain does not show whether an intermediate or a root is missing."""
NO_INTERMEDIATE = "the chain has no intermediate certificate"


class ChainProblem(msgspec.Struct, frozen=True):
    """Why a client rejects a chain. `detail` is a printable clause of bounded length."""

    kind: ProblemKind
    detail: str


def find_chain_problem(
    chain: Sequence[bytes], roots: Sequence[bytes], now: int
) -> ChainProblem | None:
    """Return why a client that trusts `roots` rejects a chain, or None if it accepts the chain.

    Certificates are DER, with the leaf first and the others in any order. The client is assumed to
    ask for one of the leaf's names, and not to check revocation.
    """
    moment = datetime.fromtimestamp(now, UTC)
    try:
        leaf, *intermediates = map(load_third_party_certificate, chain[:CHAIN_LENGTH_MAX])
        anchors = [load_third_party_certificate(root) for root in roots]
        for kind, detail in _iter_reasons(leaf, intermediates, anchors, moment):
            return ChainProblem(kind, truncate(replace_unprintable(detail), DETAIL_LENGTH_MAX))
    except PARSE_ERRORS:
        return ChainProblem("unreadable", "the chain contains a malformed certificate")
    return None


def lacks_cross_certificate(chain: Sequence[bytes], roots: Sequence[bytes], now: int) -> bool:
    """Return whether an accepted chain fails for clients that know only the oldest of `roots`."""
    if len(roots) <= 1:
        return False
    oldest = min(roots, key=lambda root: load_third_party_certificate(root).not_valid_before_utc)
    return find_chain_problem(chain, (oldest,), now) is not None


def format_name(name: x509.Name) -> str:
    """Return an untrusted distinguished name as printable text of bounded length."""
    text = name.rfc4514_string({x509.NameOID.SERIAL_NUMBER: "serialNumber"})
    return truncate(replace_unprintable(text), NAME_LENGTH_MAX) or "(empty)"


def format_issuer(certificate: x509.Certificate) -> str:
    """Return the issuer as people know it, such as `Let's Encrypt R11`."""
    issuer = certificate.issuer
    organization, name, unit = (
        next((str(part.value) for part in issuer.get_attributes_for_oid(oid)), "")
        for oid in (
            x509.NameOID.ORGANIZATION_NAME,
            x509.NameOID.COMMON_NAME,
            x509.NameOID.ORGANIZATIONAL_UNIT_NAME,
        )
    )
    name = name or unit  # a mesh's intermediate has no common name
    is_named = organization.partition(" ")[0].lower() in name.lower()
    text = name if is_named else f"{organization} {name}".strip()
    return truncate(replace_unprintable(text), NAME_LENGTH_MAX) or format_name(issuer)


def _iter_reasons(
    leaf: x509.Certificate,
    intermediates: list[x509.Certificate],
    anchors: list[x509.Certificate],
    moment: datetime,
) -> Iterator[tuple[ProblemKind, str]]:
    """Yield what is wrong with a chain, most fundamental first."""

    def is_out_of_date(certificate: x509.Certificate) -> bool:
        return not certificate.not_valid_before_utc <= moment <= certificate.not_valid_after_utc

    def encode_current(certificates: list[x509.Certificate]) -> tuple[bytes, ...]:
        return tuple(c.public_bytes(Encoding.DER) for c in certificates if not is_out_of_date(c))

    rejection = openssl_verdict.find_rejection(
        (leaf.public_bytes(Encoding.DER), *encode_current(intermediates)),
        encode_current(anchors),
        has_rsa_key=leaf.public_key_algorithm_oid in _RSA_KEYS,
    )
    # OpenSSL prefers a trusted issuer, and then one that is valid now.
    candidates = sorted(anchors, key=is_out_of_date) + sorted(intermediates, key=is_out_of_date)
    path = _build_path(leaf, candidates, anchors)
    if rejection and rejection.code in _NO_PATH_CODES and path[-1] not in anchors:
        yield _explain_dead_end(path, intermediates, anchors)
    for certificate in path:
        if is_out_of_date(certificate):
            role = "it" if certificate is leaf else f"its issuer {format_name(certificate.subject)}"
            yield "validity", f"{role} {_describe_dates(certificate, moment)}"
    if rejection:
        yield _explain_rejection(rejection, path, anchors)
    if not get_sans(leaf):
        yield "invalid", "it has no subject alternative name, and browsers ignore the common name"


def _describe_dates(certificate: x509.Certificate, moment: datetime) -> str:
    if moment > certificate.not_valid_after_utc:
        return f"expired on {certificate.not_valid_after_utc:%Y-%m-%d}"
    return f"is not valid until {certificate.not_valid_before_utc:%Y-%m-%d %H:%M} UTC"


def _explain_dead_end(
    path: list[x509.Certificate],
    intermediates: list[x509.Certificate],
    anchors: list[x509.Certificate],
) -> tuple[ProblemKind, str]:
    """Tell a missing intermediate from an untrusted root, as far as the certificates show it."""
    top = path[-1]
    issuer = format_name(top.issuer)
    issuers_issuer = _get_issuers_issuer(top)
    if top.issuer in (top.subject, issuers_issuer):
        return "unknown_root", f"the chain leads to the untrusted CA {issuer}"
    if len(path) == 1:
        if intermediates:
            return "wrong_intermediate", "the intermediate in the chain did not issue it"
        return "missing_intermediate", NO_INTERMEDIATE
    unused = [each for each in intermediates if each not in path and each not in anchors]
    if issuers_issuer or any(_is_issuer(root, each) for each in unused for root in anchors):
        return "missing_intermediate", f"the chain lacks the intermediate {issuer}"
    return "unknown_issuer", f"the chain leads to the untrusted CA {issuer}, or is incomplete"


def _get_issuers_issuer(certificate: x509.Certificate) -> x509.Name | None:
    """Return who issued the certificate's issuer, which some CAs record (RFC 5280 4.2.1.1)."""
    identifier = get_extension(certificate, x509.AuthorityKeyIdentifier)
    names = (identifier.authority_cert_issuer if identifier else None) or ()
    return next((name.value for name in names if isinstance(name, x509.DirectoryName)), None)


def _explain_rejection(
    rejection: openssl_verdict.Rejection,
    path: list[x509.Certificate],
    anchors: list[x509.Certificate],
) -> tuple[ProblemKind, str]:
    leaf, *issuers = path
    if rejection.code in _NAME_CONSTRAINT_CODES:
        for issuer in issuers:
            for name in get_sans(leaf):
                if not is_name_permitted(issuer, name):
                    culprit = "the root" if issuer in anchors else "the intermediate in the chain"
                    return "name_constraints", f"{culprit} does not permit the name {name}"
        return "name_constraints", "a CA in the chain does not permit one of its names"
    if rejection.code == _INVALID_PURPOSE_CODE:
        return "usage", "it is not a server certificate, or its CA may not issue one"
    return "invalid", f"the chain is invalid ({rejection.message})"


def _build_path(
    leaf: x509.Certificate, candidates: list[x509.Certificate], anchors: list[x509.Certificate]
) -> list[x509.Certificate]:
    """Follow the signatures from the leaf as far as possible, or up to a trust anchor."""
    path = [leaf]
    while path[-1] not in anchors:
        issuer = next((c for c in candidates if c not in path and _is_issuer(c, path[-1])), None)
        if issuer is None:
            break
        path.append(issuer)
    return path


def _is_issuer(issuer: x509.Certificate, certificate: x509.Certificate) -> bool:
    try:
        certificate.verify_directly_issued_by(issuer)
    except _VERIFY_ERRORS:
        return False
    return True


def is_name_permitted(issuer: x509.Certificate, name: str) -> bool:
    """Apply an issuer's name constraints to a DNS name or IP address (RFC 5280 4.2.1.10)."""
    try:
        constraints = issuer.extensions.get_extension_for_class(x509.NameConstraints).value
    except x509.ExtensionNotFound:
        return True
    kind = type(_parse_general_name(name))

    def match(subtrees: Sequence[x509.GeneralName] | None) -> list[bool]:
        return [
            f".{name}".endswith(f".{tree.value}") or not tree.value
            if kind is x509.DNSName
            else ip_address(name) in ip_network(tree.value)
            for tree in subtrees or ()
            if isinstance(tree, kind)
        ]

    permitted = match(constraints.permitted_subtrees)
    return (not permitted or any(permitted)) and not any(match(constraints.excluded_subtrees))


def _parse_general_name(name: str) -> x509.DNSName | x509.IPAddress:
    try:
        return x509.IPAddress(ip_address(name))
    except ValueError:
        return x509.DNSName(name)
