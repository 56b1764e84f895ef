"""Describe certificates, CSRs and CRLs for people."""

import hashlib
import re
import warnings

import msgspec
from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.hazmat.primitives.serialization import Encoding, load_der_private_key
from cryptography.x509.oid import ExtendedKeyUsageOID
from msgspec.structs import replace

from broker.common.certfiles import objections
from broker.common.certfiles.contents import (
    FileEntry,
    PKIFileContents,
    is_ca_certificate,
    is_issuer_of,
)
from broker.common.certfiles.csr_fields import read_csr_fields
from broker.common.certfiles.pem import OPENSSH_KEY_LABEL
from broker.common.certfiles.x509_fields import PARSE_ERRORS, get_extension, get_sans
from broker.common.errors import FileRejectedError
from broker.common.units import UnixSeconds

_USAGES = {
    ExtendedKeyUsageOID.SERVER_AUTH: "server",
    ExtendedKeyUsageOID.CLIENT_AUTH: "client",
}
_CRL_PEM = re.compile(rb"-----BEGIN X509 CRL-----[^-]*-----END X509 CRL-----")


class Description(msgspec.Struct, frozen=True, kw_only=True):
    """One object in a file. Fields that do not apply to its `kind` are empty or null."""

    kind: str
    subject: str = ""
    issuer: str = ""
    names: tuple[str, ...] = ()
    permitted: tuple[str, ...] = ()
    usage: tuple[str, ...] = ()
    key: str = ""
    serial: str = ""
    not_before: UnixSeconds | None = None
    not_after: UnixSeconds | None = None
    crl_urls: tuple[str, ...] = ()
    entries: int | None = None
    sha256: str = ""
    from_this_mesh: bool | None = None
    note: str = ""
    problem: str = ""
    fingerprint: str = ""


def describe_file(
    contents: PKIFileContents, mesh_files: tuple[bytes, bytes] | None, now: int
) -> list[Description]:
    """Describe everything in a file, in its order.

    `mesh_files` are the node's CA certificates and CRLs as PEM.

    Raises:
        PasswordNeededError: The whole file is encrypted.
        FileRejectedError: Nothing in the file can be parsed.
    """
    if contents.is_encrypted:
        contents.chain()
    if all(
        entry.kind == "damaged" and entry.label != OPENSSH_KEY_LABEL for entry in contents.entries
    ):
        errors = filter(None, (entry.error for entry in contents.entries))
        raise next(errors, FileRejectedError(f"{contents.name} contains no certificate"))
    # cryptography parses lazily, and warns about serial numbers and lengths on each access.
    with warnings.catch_warnings(action="ignore"):
        certificates = {
            index: x509.load_der_x509_certificate(entry.der)
            for index, entry in enumerate(contents.entries)
            if entry.kind == "certificate"
        }
        chain = list(certificates.values())
        mesh_cas, mesh_crls = _load_mesh_files(mesh_files)
        items = [_describe_entry(entry, chain, mesh_cas, mesh_crls) for entry in contents.entries]
        faults = objections.find_in_chain(chain, mesh_cas, now) if contents.is_ordered else {}
    for position, (index, certificate) in enumerate(certificates.items()):
        items[index] = _add_problems(items[index], faults.get(position, ""))
        if certificate in chain[:position]:
            items[index] = replace(items[index], note="a duplicate of an earlier certificate")
    return [flag_validity(item, now) for item in items]


def _load_mesh_files(
    mesh_files: tuple[bytes, bytes] | None,
) -> tuple[list[x509.Certificate], list[x509.CertificateRevocationList]]:
    """Parse the node's CA certificates and CRLs. If they are damaged, the mesh is unknown."""
    ca_pem, crl_pem = mesh_files or (b"", b"")
    try:
        crls = [x509.load_pem_x509_crl(block) for block in _CRL_PEM.findall(crl_pem)]
        return x509.load_pem_x509_certificates(ca_pem), crls
    except PARSE_ERRORS:
        return [], []


def _describe_entry(
    entry: FileEntry,
    certificates: list[x509.Certificate],
    mesh_cas: list[x509.Certificate],
    mesh_crls: list[x509.CertificateRevocationList],
) -> Description:
    try:
        match entry.kind:
            case "certificate":
                certificate = x509.load_der_x509_certificate(entry.der)
                item = describe_certificate(certificate)
                if mesh_cas:
                    item = _annotate_with_mesh_issuer_and_revocation(
                        item, certificate, mesh_cas, mesh_crls
                    )
                return _add_problems(item, *objections.find_in_certificate(certificate))
            case "key":
                return _describe_private_key(entry.der, certificates)
            case "csr":
                return describe_csr(entry.der)
            case "crl":
                return describe_crl(x509.load_der_x509_crl(entry.der))
            case _:
                return _describe_unread_entry(entry)
    except PARSE_ERRORS as error:
        return Description(kind="damaged block", note=entry.kind, problem=f"malformed: {error}")


def _describe_unread_entry(entry: FileEntry) -> Description:
    if entry.error is None:
        return Description(kind="private key", note="encrypted")
    if entry.label == OPENSSH_KEY_LABEL:
        return Description(kind="SSH private key", note="its .pub file has the details")
    if entry.kind == "other":
        return Description(kind="other block", note=entry.label)
    problem = f"{entry.error.detail}; {entry.error.hint}"
    return Description(kind="damaged block", note=entry.label, problem=problem)


def _describe_private_key(der: bytes, certificates: list[x509.Certificate]) -> Description:
    key = load_der_private_key(der, password=None).public_key()
    certified = next((each for each in certificates if _read_public_key(each) == key), None)
    note = (
        f"belongs to the certificate with serial {certified.serial_number:x}" if certified else ""
    )
    problem = "matches no certificate in this file" if certificates and not certified else ""
    if certified and any(
        each != certified and is_issuer_of(certified, each) for each in _list_leaves(certificates)
    ):
        problem = "it is the key of the CA, not of the certificate that the CA issued"
    return Description(kind="private key", key=describe_public_key(key), note=note, problem=problem)


def _list_leaves(certificates: list[x509.Certificate]) -> list[x509.Certificate]:
    return [each for each in certificates if not is_ca_certificate(each.public_bytes(Encoding.DER))]


def _add_problems(item: Description, *problems: str) -> Description:
    return replace(item, problem="; ".join(filter(None, (item.problem, *problems))))


def flag_validity(item: Description, now: int) -> Description:
    """Add a problem if the object has expired or is not yet valid."""
    if item.not_after is not None and item.not_after < now:
        return _add_problems(item, "expired")
    if item.not_before is not None and now < item.not_before:
        return _add_problems(item, "not yet valid")
    return item


def _annotate_with_mesh_issuer_and_revocation(
    item: Description,
    certificate: x509.Certificate,
    cas: list[x509.Certificate],
    crls: list[x509.CertificateRevocationList],
) -> Description:
    for issuer in cas:
        try:
            certificate.verify_directly_issued_by(issuer)
        except InvalidSignature, ValueError, TypeError:
            continue
        is_revoked = any(
            crl.get_revoked_certificate_by_serial_number(certificate.serial_number) is not None
            for crl in crls
            if crl.issuer == certificate.issuer
        )
        return replace(item, from_this_mesh=True, problem="revoked" if is_revoked else "")
    return replace(item, from_this_mesh=False)


def get_common_name(name: x509.Name) -> str:
    """Return the common name, or the whole name if it has none."""
    common = name.get_attributes_for_oid(x509.NameOID.COMMON_NAME)
    return str(common[0].value) if common else name.rfc4514_string()


def list_permitted_names(certificate: x509.Certificate) -> list[str]:
    """Return the domains and networks in the name constraints; empty if there are none."""
    constraints = get_extension(certificate, x509.NameConstraints)
    if constraints is None:
        return []
    return [
        f"*.{name.value.lstrip('.')}" if isinstance(name, x509.DNSName) else str(name.value)
        for name in constraints.permitted_subtrees or ()
        if isinstance(name, (x509.DNSName, x509.IPAddress))
    ]


def describe_certificate(certificate: x509.Certificate) -> Description:
    """Return the fields of a certificate that matter when it is deployed."""
    der = certificate.public_bytes(Encoding.DER)
    usages = get_extension(certificate, x509.ExtendedKeyUsage) or ()
    points = get_extension(certificate, x509.CRLDistributionPoints) or ()
    sans = get_extension(certificate, x509.SubjectAlternativeName) or ()
    other_kinds = (x509.RFC822Name, x509.UniformResourceIdentifier)
    return Description(
        kind="CA certificate" if is_ca_certificate(der) else "certificate",
        subject=certificate.subject.rfc4514_string(),
        issuer=certificate.issuer.rfc4514_string(),
        names=(
            *get_sans(certificate),
            *(san.value for san in sans if isinstance(san, other_kinds)),
        ),
        permitted=tuple(list_permitted_names(certificate)),
        usage=tuple(_USAGES.get(usage, usage.dotted_string) for usage in usages),
        key=_describe_subject_public_key(certificate),
        serial=f"{certificate.serial_number:x}",
        not_before=UnixSeconds(int(certificate.not_valid_before_utc.timestamp())),
        not_after=UnixSeconds(int(certificate.not_valid_after_utc.timestamp())),
        crl_urls=tuple(str(name.value) for point in points for name in point.full_name or ()),
        sha256=hashlib.sha256(der).hexdigest(),
    )


def describe_csr(der: bytes) -> Description:
    try:
        with warnings.catch_warnings(action="ignore"):  # about the length of an attribute
            request = x509.load_der_x509_csr(der)
            subject = request.subject.rfc4514_string()
            key = _describe_subject_public_key(request)
    except PARSE_ERRORS:
        names = read_csr_fields(der).names
        note = "not valid DER; only `device sign` can read it"
        return Description(kind="CSR", names=names, note=note)
    return Description(kind="CSR", subject=subject, names=get_sans(request), key=key)


def describe_crl(crl: x509.CertificateRevocationList) -> Description:
    """Return a CRL's issuer, validity and number of entries."""
    next_update = crl.next_update_utc
    return Description(
        kind="CRL",
        issuer=crl.issuer.rfc4514_string(),
        not_before=UnixSeconds(int(crl.last_update_utc.timestamp())),
        not_after=UnixSeconds(int(next_update.timestamp())) if next_update else None,
        entries=len(crl),
    )


def describe_public_key(key: object) -> str:
    """Return a key's algorithm and size, such as `RSA 2048`."""
    if isinstance(key, ec.EllipticCurvePublicKey):
        return f"ECDSA {key.curve.name}"
    if isinstance(key, rsa.RSAPublicKey):
        return f"RSA {key.key_size}"
    return type(key).__name__.removesuffix("PublicKey")


def _describe_subject_public_key(holder: x509.Certificate | x509.CertificateSigningRequest) -> str:
    key = _read_public_key(holder)
    return "unsupported" if key is None else describe_public_key(key)


def _read_public_key(holder: x509.Certificate | x509.CertificateSigningRequest) -> object | None:
    try:
        return holder.public_key()
    except PARSE_ERRORS:
        return None
