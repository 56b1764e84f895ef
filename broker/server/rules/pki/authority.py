"""Create a certificate authority: a root and one name-constrained issuing CA.

The root signs the issuing certificate, and its key is then sealed with only the passphrase and the
recovery kit. Its path length is 2 because it later cross-signs the next root (see
`rules.pki.cross_sign`). The issuing CA (path length 0) cannot certify names outside the mesh's
domains and networks, so a stolen key is useless for public names. Both DNS names and IP addresses
are always constrained: a name type with no permitted subtree is excluded entirely, because RFC 5280
4.2.1.10 leaves an unmentioned type unrestricted.

The root has constraints of its own, which depend on its kind (see `certfiles.root_limits`).

The constraints are not critical by default, because Mbed TLS cannot parse a certificate in which
they are. Clients that understand them enforce them either way.
"""

import ipaddress
from collections.abc import Iterable

import msgspec
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from broker.common.certfiles import root_limits
from broker.common.certfiles.ca_certificate import build_crl_distribution_point
from broker.common.certfiles.x509_fields import PARSE_ERRORS
from broker.common.certfiles.x509_fields import (
    compute_sha256_fingerprint as compute_sha256_fingerprint,  # noqa: PLC0414 (re-exported)
)
from broker.common.errors import MalformedMessageError, SettingsError
from broker.common.units import BACKDATE_S
from broker.server.rules.pki.chain import (
    compute_key_identifier,
    convert_to_utc_datetime,
    encode_public_key_info,
)
from broker.wire.authority.root_kind import RootKind
from broker.wire.base import RedactedRepr
from broker.wire.hostname import is_dns_name

ROOT_PATH_LENGTH = 2
"""Allows two CAs below the root: the cross-signed next root and that root's issuing CA."""
NAME_LENGTH_MAX = 40
"""Maximum length of the mesh name within a common name, which X.520 limits to 64."""
ALL_IPV4 = ipaddress.IPv4Network("0.0.0.0/0")
ALL_IPV6 = ipaddress.IPv6Network("::/0")
TLS_ONLY = x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH])
"""Rules out email and code signing below a CA."""

Network = ipaddress.IPv4Network | ipaddress.IPv6Network


class CAProfile(msgspec.Struct, frozen=True):
    """The name constraints and lifetimes of a mesh's CA.

    Names use the settings syntax (`*.home.arpa`).

    `generation` numbers a mesh's CAs. From the second on it is part of the subject, so that a trust
    store can tell them apart.
    """

    mesh_id: str
    mesh_name: str
    permitted_names: tuple[str, ...]
    permitted_networks: tuple[str, ...]
    root_lifetime_s: int
    issuer_lifetime_s: int
    generation: int = 1
    critical_constraints: bool = False
    root_kind: RootKind = "private"
    crl_url: str = ""


class CreatedAuthority(RedactedRepr, msgspec.Struct, frozen=True):
    """A new CA: certificates as DER and private keys as PKCS #8. The repr hides the keys.

    `root_crl` is the root's CRL, which is empty and valid for as long as the root.
    """

    root: bytes
    issuing: bytes
    root_key: bytes
    issuing_key: bytes
    root_crl: bytes = b""


def create_authority(
    profile: CAProfile,
    *,
    now: int,
    serials: tuple[int, int],
    root_subject: x509.Name | None = None,
    issuing_subject: x509.Name | None = None,
) -> CreatedAuthority:
    """Create a root and an issuing CA, both with ECDSA P-256 keys.

    Validity starts one minute before `now`. `serials` are the random serial numbers of the root and
    the issuing certificate. `root_subject` and `issuing_subject` override the default subjects.

    Raises:
        SettingsError: A permitted name or network is malformed, or a lifetime is not positive.
    """
    if min(profile.root_lifetime_s, profile.issuer_lifetime_s) <= 0:
        raise SettingsError("ca.root_lifetime and ca.issuer_lifetime must be positive")
    constraints = build_name_constraints(profile.permitted_names, profile.permitted_networks)
    root_key = ec.generate_private_key(ec.SECP256R1())
    issuing_key = ec.generate_private_key(ec.SECP256R1())
    root_name = root_subject or _build_ca_subject(profile, "root", NameOID.COMMON_NAME)
    # wolfSSL 5.5 checks an intermediate's common name against the root's permitted domains.
    issuing_name = issuing_subject or _build_ca_subject(
        profile, "issuing CA", NameOID.ORGANIZATIONAL_UNIT_NAME
    )
    root_id = _compute_root_key_identifier(root_key)
    root = _make_ca_certificate_builder(root_key, root_name, serials[0], root_id, ROOT_PATH_LENGTH)
    root = _set_validity_period(root, now, profile.root_lifetime_s).issuer_name(root_name)
    root = _add_root_limits(root, profile)
    issuing_id = compute_key_identifier(encode_public_key_info(issuing_key.public_key()))
    issuing = _make_ca_certificate_builder(issuing_key, issuing_name, serials[1], issuing_id, 0)
    # The issuing CA must not outlive its root, or its certificates could not be verified.
    lifetime_s = min(profile.issuer_lifetime_s, profile.root_lifetime_s)
    issuing = _set_validity_period(issuing, now, lifetime_s).issuer_name(root_name)
    issuing = _add_issuing_ca_extensions(issuing, profile, constraints, root_id)
    return CreatedAuthority(
        root=root.sign(root_key, hashes.SHA256()).public_bytes(Encoding.DER),
        issuing=issuing.sign(root_key, hashes.SHA256()).public_bytes(Encoding.DER),
        root_key=_to_pkcs8(root_key),
        issuing_key=_to_pkcs8(issuing_key),
        root_crl=_sign_root_crl(root_key, root_name, now, now + profile.root_lifetime_s),
    )


def der_to_pem(der: bytes) -> str:
    """Convert a DER certificate to PEM. Raises `MalformedMessageError` if it is invalid."""
    try:
        return x509.load_der_x509_certificate(der).public_bytes(Encoding.PEM).decode("ascii")
    except PARSE_ERRORS:
        raise MalformedMessageError("not a DER certificate") from None


def pem_to_der(text: str) -> bytes:
    """Convert a single PEM certificate to DER.

    Raises:
        MalformedMessageError: The text does not contain exactly one certificate.
    """
    try:
        certificates = x509.load_pem_x509_certificates(text.encode())
    except PARSE_ERRORS:
        raise MalformedMessageError("not a PEM certificate") from None
    if len(certificates) != 1:
        raise MalformedMessageError(f"expected one PEM certificate, got {len(certificates)}")
    return certificates[0].public_bytes(Encoding.DER)


def _build_ca_subject(
    profile: CAProfile, label: str, attribute: x509.ObjectIdentifier
) -> x509.Name:
    # The ID distinguishes two meshes with the same name in a trust store.
    name = f"{profile.mesh_name[:NAME_LENGTH_MAX]} {label} {profile.mesh_id[:8]}"
    if profile.generation > 1:
        name = f"{name} {profile.generation}"
    return x509.Name(
        [
            x509.NameAttribute(NameOID.ORGANIZATION_NAME, "certmesh"),
            x509.NameAttribute(attribute, name),
        ]
    )


def _add_root_limits(root: x509.CertificateBuilder, profile: CAProfile) -> x509.CertificateBuilder:
    if profile.root_kind == "unlimited":
        return root
    domains = tuple(map(_parse_domain, profile.permitted_names))
    networks = profile.permitted_networks
    if profile.root_kind == "private":
        domains, networks = root_limits.add_private_subtrees(domains, networks)
    # A private root's are never critical, so that a reissue suffices to admit Mbed TLS again.
    is_critical = profile.critical_constraints and profile.root_kind == "policy"
    root = root.add_extension(build_name_constraints(domains, networks), critical=is_critical)
    return root.add_extension(TLS_ONLY, critical=False)


def _make_ca_certificate_builder(
    key: ec.EllipticCurvePrivateKey, name: x509.Name, serial: int, key_id: bytes, path_length: int
) -> x509.CertificateBuilder:
    return (
        x509.CertificateBuilder()
        .subject_name(name)
        .public_key(key.public_key())
        .serial_number(serial)
        .add_extension(x509.BasicConstraints(ca=True, path_length=path_length), critical=True)
        .add_extension(build_ca_key_usage(), critical=True)
        .add_extension(x509.SubjectKeyIdentifier(key_id), critical=False)
    )


def _set_validity_period(
    builder: x509.CertificateBuilder, now: int, lifetime_s: int
) -> x509.CertificateBuilder:
    return builder.not_valid_before(convert_to_utc_datetime(now - BACKDATE_S)).not_valid_after(
        convert_to_utc_datetime(now + lifetime_s)
    )


def _sign_root_crl(
    key: ec.EllipticCurvePrivateKey, name: x509.Name, now: int, next_update: int
) -> bytes:
    """Sign the root's only CRL, while the root key is still available.

    Software that checks the whole chain (OpenSSL's CRL_CHECK_ALL, which nginx and PostgreSQL set)
    rejects all certificates if any CA in the chain has no CRL. The root never revokes its issuing
    CA, because the response to a stolen issuing key is a rollover to a new root. The CRL can
    therefore be empty and valid for as long as the root.
    """
    identifier = x509.AuthorityKeyIdentifier(_compute_root_key_identifier(key), None, None)
    builder = (
        x509.CertificateRevocationListBuilder()
        .issuer_name(name)
        .last_update(convert_to_utc_datetime(now - BACKDATE_S))
        .next_update(convert_to_utc_datetime(next_update))
        .add_extension(identifier, critical=False)
        .add_extension(x509.CRLNumber(1), critical=False)
    )
    return builder.sign(key, hashes.SHA256()).public_bytes(Encoding.DER)


def _add_issuing_ca_extensions(
    builder: x509.CertificateBuilder,
    profile: CAProfile,
    constraints: x509.NameConstraints,
    root_identifier: bytes,
) -> x509.CertificateBuilder:
    authority = x509.AuthorityKeyIdentifier(root_identifier, None, None)
    if profile.crl_url:
        point = build_crl_distribution_point(profile.crl_url, root_identifier)
        builder = builder.add_extension(point, critical=False)
    return (
        builder.add_extension(authority, critical=False)
        .add_extension(constraints, critical=profile.critical_constraints)
        .add_extension(TLS_ONLY, critical=False)
    )


def build_ca_key_usage() -> x509.KeyUsage:
    """Return the key usage of a CA certificate: signing certificates and CRLs."""
    return x509.KeyUsage(
        digital_signature=False,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        key_cert_sign=True,
        crl_sign=True,
        encipher_only=False,
        decipher_only=False,
    )


def build_name_constraints(domains: Iterable[str], cidrs: Iterable[str]) -> x509.NameConstraints:
    """Return constraints that permit only these domains and networks."""
    names = [x509.DNSName(_parse_domain(name)) for name in domains]
    networks = [_parse_network(text) for text in cidrs]
    versions = {network.version for network in networks}
    excluded: list[x509.GeneralName] = [
        x509.IPAddress(net) for net in (ALL_IPV4, ALL_IPV6) if net.version not in versions
    ]
    if not names:
        excluded.append(x509.DNSName(""))
    permitted: list[x509.GeneralName] = [*names, *(x509.IPAddress(net) for net in networks)]
    return x509.NameConstraints(permitted or None, excluded or None)


def _parse_domain(name: str) -> str:
    domain = name.removeprefix("*.").lower()
    if not is_dns_name(domain):
        raise SettingsError(
            f"policy.names: {name!r} is not a valid domain",
            hint='use the form "*.home.arpa"',
        )
    return domain


def _parse_network(text: str) -> Network:
    try:
        return ipaddress.ip_network(text)
    except ValueError:
        raise SettingsError(
            f"policy.networks: {text!r} is not a valid IP network",
            hint='use the form "192.168.0.0/16"',
        ) from None


def _compute_root_key_identifier(key: ec.EllipticCurvePrivateKey) -> bytes:
    """Return the conventional SHA-1 key identifier (RFC 5280 4.2.1.2, method 1).

    Other CAs put this identifier in a cross-signed certificate for the root regardless of the CSR,
    and OpenSSL treats the two as different roots if their identifiers differ.
    """
    return x509.SubjectKeyIdentifier.from_public_key(key.public_key()).digest


def _to_pkcs8(key: ec.EllipticCurvePrivateKey) -> bytes:
    return key.private_bytes(Encoding.DER, PrivateFormat.PKCS8, NoEncryption())
