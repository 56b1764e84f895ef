"""Find what TLS servers and clients would object to in the certificates of a file."""

import codecs
import re
from collections.abc import Iterator, Sequence

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import rsa
from cryptography.hazmat.primitives.serialization import Encoding
from cryptography.x509.oid import ExtendedKeyUsageOID

from broker.common.certfiles.chain_check import find_chain_problem
from broker.common.certfiles.contents import format_subject, is_ca_certificate, is_issuer_of
from broker.common.certfiles.x509_fields import PARSE_ERRORS, get_sans

RSA_BITS_MIN = 2_048
WEAK_HASHES = frozenset({"md5", "sha1"})
_PEM_BOUNDARY = re.compile(rb"-----(BEGIN|END) [^-]*-----")


def find_in_pem_layout(content: bytes) -> str:
    """Return why OpenSSL would miss PEM blocks that certmesh can read, or "" (RFC 7468)."""
    if b"-----BEGIN" not in content:
        return "it is encoded as UTF-16" if b"-----BEGIN" in content.replace(b"\0", b"") else ""
    for number, raw_line in enumerate(content.split(b"\n"), start=1):
        line = raw_line.removeprefix(codecs.BOM_UTF8).rstrip()
        if re.search(rb"-----(BEGIN|END)", line) and not _PEM_BOUNDARY.fullmatch(line):
            return f"line {number} must hold only its BEGIN or END marker, with plain spaces"
    return ""


def find_in_certificate(certificate: x509.Certificate) -> Iterator[str]:
    """Yield the reasons for which clients reject a certificate, whatever its chain."""
    try:
        extensions = {type(each.value): each.value for each in certificate.extensions}
    except PARSE_ERRORS:
        extensions = {}
        yield "its extensions are malformed"
    is_server = ExtendedKeyUsageOID.SERVER_AUTH in extensions.get(x509.ExtendedKeyUsage, ())
    if is_server and not _is_ca(certificate) and not get_sans(certificate):
        yield "it has no subject alternative name, and browsers ignore the common name"
    try:
        key = certificate.public_key()
        digest = certificate.signature_hash_algorithm
    except PARSE_ERRORS:
        return
    if isinstance(key, rsa.RSAPublicKey) and key.key_size < RSA_BITS_MIN:
        yield f"clients reject RSA keys shorter than {RSA_BITS_MIN} bits"
    # Clients do not verify a root's signature on itself.
    if digest and digest.name in WEAK_HASHES and certificate.issuer != certificate.subject:
        yield f"clients reject its {digest.name.upper()} signature"


def find_in_chain(
    certificates: Sequence[x509.Certificate], known_cas: Sequence[x509.Certificate], now: int
) -> dict[int, str]:
    """Return the faults of a server's chain file, by position (RFC 8446 4.4.2).

    A file is taken for a chain if it has one end-entity certificate and at least one CA. The path
    is validated if its root is in the file or among `known_cas`.
    """
    leaves = _list_leaves(certificates)
    others = [each for each in certificates if each not in leaves]
    if len(leaves) != 1 or not others:
        return {}
    leaf = leaves[0]
    faults = _find_order_faults(certificates, leaf, others)
    violation = _find_constraint_violation(leaf, others, known_cas, now)
    if violation is not None:
        faults[certificates.index(leaf)] = violation
    return faults


def _list_leaves(certificates: Sequence[x509.Certificate]) -> list[x509.Certificate]:
    leaves = list(dict.fromkeys(each for each in certificates if not _is_ca(each)))
    # A version 1 root has no basic constraints.
    return [each for each in leaves if each.issuer != each.subject]


def _find_order_faults(
    certificates: Sequence[x509.Certificate],
    leaf: x509.Certificate,
    others: Sequence[x509.Certificate],
) -> dict[int, str]:
    """Check that the file starts with `leaf`, and that its issuer comes next."""
    issuer = next((each for each in others if is_issuer_of(each, leaf)), None)
    position = certificates.index(leaf)
    faults = {}
    if position:
        faults[0] = f"servers use the first certificate as their own; put {_name(leaf)} first"
    if issuer is None:
        faults[position] = "none of the other certificates in this file issued it"
    elif not position and issuer != others[0]:
        faults[certificates.index(others[0])] = (
            f"some clients need the chain in order; put {_name(issuer)} before this certificate"
        )
    return faults


def _find_constraint_violation(
    leaf: x509.Certificate,
    others: Sequence[x509.Certificate],
    known_cas: Sequence[x509.Certificate],
    now: int,
) -> str | None:
    roots = [each for each in (*others, *known_cas) if each.issuer == each.subject]
    chain = [_to_der(each) for each in (leaf, *others)]
    anchors = [_to_der(each) for each in roots]
    problem = find_chain_problem(chain, anchors, now) if roots else None
    # The other kinds are reported elsewhere, or need not matter to the file's own clients.
    if problem is not None and problem.kind == "name_constraints":
        return problem.detail
    return None


def _to_der(certificate: x509.Certificate) -> bytes:
    return certificate.public_bytes(Encoding.DER)


def _is_ca(certificate: x509.Certificate) -> bool:
    return is_ca_certificate(_to_der(certificate))


def _name(certificate: x509.Certificate) -> str:
    return format_subject(_to_der(certificate))
