"""Verify a server's certificate chain as a TLS client does, and explain a rejection.

The verdict is that of `cryptography`'s RFC 5280 path validation. The rest of this module only looks
for a reason that tells an operator what to change.
"""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from ipaddress import ip_address, ip_network
from typing import Final, Literal

import msgspec
from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.x509.oid import ExtendedKeyUsageOID
from cryptography.x509.verification import PolicyBuilder, Store, VerificationError

from broker.common.certfiles.x509_fields import PARSE_ERRORS, get_sans, load_third_party_certificate
from broker.common.text import replace_unprintable, truncate

CHAIN_LENGTH_MAX: Final = 8
"""Later certificates are ignored, which bounds the signature checks."""
NAME_LENGTH_MAX: Final = 60
DETAIL_LENGTH_MAX: Final = 240

MISSING_CROSS_CERTIFICATE: Final = (
    "clients that trust only the previous root reject it, because it has no cross-certificate"
)

_VERIFY_ERRORS: tuple[type[Exception], ...] = (VerificationError, InvalidSignature, *PARSE_ERRORS)

ProblemKind = Literal[
    "unreadable",
    "validity",
    "usage",
    "missing_intermediate",
    "wrong_intermediate",
    "unknown_root",
    "name_constraints",
    "invalid",
]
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
        try:
            _verify(leaf, intermediates, anchors, moment)
        except VerificationError as error:
            kind, detail = next(
                _iter_reasons(leaf, intermediates, anchors, moment),
                ("invalid", f"the chain is invalid ({error})"),
            )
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
    organization, name = (
        next((str(part.value) for part in issuer.get_attributes_for_oid(oid)), "")
        for oid in (x509.NameOID.ORGANIZATION_NAME, x509.NameOID.COMMON_NAME)
    )
    is_named = organization.partition(" ")[0].lower() in name.lower()
    text = name if is_named else f"{organization} {name}".strip()
    return truncate(replace_unprintable(text), NAME_LENGTH_MAX) or format_name(issuer)


def _verify(
    leaf: x509.Certificate,
    intermediates: list[x509.Certificate],
    anchors: list[x509.Certificate],
    moment: datetime,
) -> None:
    if not (names := get_sans(leaf)):
        raise VerificationError("the certificate has no subject alternative name")
    subject = _parse_general_name(names[0].replace("*", "any", 1))
    policy = PolicyBuilder().store(Store(anchors)).time(moment)
    policy.build_server_verifier(subject).verify(leaf, intermediates)


def _iter_reasons(
    leaf: x509.Certificate,
    intermediates: list[x509.Certificate],
    anchors: list[x509.Certificate],
    moment: datetime,
) -> Iterator[tuple[ProblemKind, str]]:
    """Yield what is wrong with a rejected chain, most fundamental first."""
    path = _build_path(leaf, [*anchors, *intermediates], anchors)
    top = path[-1]
    if top not in anchors:
        if top is not leaf or top.issuer == top.subject:
            yield "unknown_root", f"the chain leads to the untrusted CA {format_name(top.issuer)}"
        elif intermediates:
            yield "wrong_intermediate", "the intermediate in the chain did not issue it"
        else:
            yield "missing_intermediate", NO_INTERMEDIATE
    for certificate in path:
        role = "it" if certificate is leaf else f"its issuer {format_name(certificate.subject)}"
        if moment > certificate.not_valid_after_utc:
            yield "validity", f"{role} expired on {certificate.not_valid_after_utc:%Y-%m-%d}"
        if moment < certificate.not_valid_before_utc:
            start = f"{certificate.not_valid_before_utc:%Y-%m-%d %H:%M} UTC"
            yield "validity", f"{role} is not valid until {start}"
    for issuer in path[1:]:
        for name in get_sans(leaf):
            if not is_name_permitted(issuer, name):
                culprit = "the root" if issuer in anchors else "the intermediate in the chain"
                yield "name_constraints", f"{culprit} does not permit the name {name}"
    with suppress(x509.ExtensionNotFound):
        usages = leaf.extensions.get_extension_for_class(x509.ExtendedKeyUsage).value
        if ExtendedKeyUsageOID.SERVER_AUTH not in usages:
            yield "usage", "it is not a server certificate"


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
