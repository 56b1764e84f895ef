"""A two-tier test CA shaped like the real one, with a name-constrained intermediate."""

import hashlib
import ipaddress
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.asymmetric.types import CertificatePublicKeyTypes
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    NoEncryption,
    PrivateFormat,
    load_pem_private_key,
)
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID
from msgspec.structs import replace

from broker.common.units import UnixSeconds
from broker.wire.cluster.signed_statements import JournalHeadPosition
from broker.wire.codec import encode_untagged_struct
from broker.wire.hosts.roster import BUNDLE_LABEL, KeyHolder, SignedTrustBundle, TrustBundleContents
from broker.wire.node import NodeEndpoint
from workers.shared.certificates.key import make_key_and_csr

DAY = timedelta(days=1)
DOMAIN = "test.internal"


def now() -> datetime:
    """Return the real time, which the code under test checks certificates against."""
    return datetime.now(UTC).replace(microsecond=0)  # noqa: TID251 (certificates need real time)


def certificate_der_to_pem(der: bytes) -> bytes:
    """Return the PEM of a DER certificate."""
    return x509.load_der_x509_certificate(der).public_bytes(Encoding.PEM)


def _generate_key() -> ec.EllipticCurvePrivateKey:
    return ec.generate_private_key(ec.SECP256R1())


@dataclass
class SmallCA:
    """A test CA that signs any CSR.

    To simulate a reassigned hostname, `owners` maps it to the host whose member ID goes into the
    certificate.
    """

    name: str = "test"
    root_key: ec.EllipticCurvePrivateKey = field(default_factory=_generate_key)
    issuing_key: ec.EllipticCurvePrivateKey = field(default_factory=_generate_key)
    owners: dict[str, str] = field(default_factory=dict)
    usages: tuple = (ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH)

    def __post_init__(self) -> None:
        """Make both CA certificates."""
        self._root = self._build_ca_certificate(None)
        self._issuing = self._build_ca_certificate(self._root)
        self.root = self._root.public_bytes(Encoding.DER)
        self.issuing = self._issuing.public_bytes(Encoding.DER)
        self.pin = hashlib.sha256(self.root).hexdigest()
        self.root_pem = self._root.public_bytes(Encoding.PEM).decode()

    def sign_csr(
        self,
        csr: bytes,
        host: str,
        *,
        starts: datetime | None = None,
        lasts: timedelta = 30 * DAY,
        sans: tuple[str, ...] = (),
    ) -> bytes:
        """Return a leaf (DER) for the key in `csr`."""
        request = x509.load_der_x509_csr(csr)
        names = sans or (f"{host}.{DOMAIN}", "127.0.0.1")
        subject = _make_x509_name(host, derive_member_id(self.owners.get(host, host)))
        return self._build_leaf_certificate(
            request.public_key(), subject, names, (starts or now() - DAY, lasts)
        )

    def issue_server_chain_and_key(
        self, host: str, sans: tuple[str, ...] = ()
    ) -> tuple[bytes, bytes]:
        """Return fullchain and key (PEM) of a fresh server."""
        key, csr = make_key_and_csr(host)
        leaf = self.sign_csr(csr, host, sans=sans)
        return certificate_der_to_pem(leaf) + certificate_der_to_pem(self.issuing), key

    def bundle(self, *holders: NodeEndpoint, term: int = 1, **changes: object) -> bytes:
        """Return a signed trust bundle that lists these CA key holders, the first as primary."""
        body = TrustBundleContents(
            mesh_id="01",
            pin=self.pin,
            head=JournalHeadPosition(term, 1, "00", holders[0].host, UnixSeconds(0)),
            bundle_sequence=1,
            key_holders=tuple(
                KeyHolder(derive_member_id(node.host), "standby" if index else "primary", node)
                for index, node in enumerate(holders)
            ),
            revoked_serials=(),
            revoked_members=(),
        )
        raw = encode_untagged_struct(replace(body, **changes))
        signature = self.issuing_key.sign(BUNDLE_LABEL + raw, ec.ECDSA(hashes.SHA256()))
        return encode_untagged_struct(SignedTrustBundle(raw, self.issuing, signature))

    def make_crl_revoking_serial(self, serial: int) -> bytes:
        """Return a revocation list (PEM) with one serial."""
        entry = x509.RevokedCertificateBuilder(serial, now().replace(tzinfo=None)).build()
        builder = (
            x509.CertificateRevocationListBuilder()
            .issuer_name(self._issuing.subject)
            .last_update(now())
            .next_update(now() + DAY)
            .add_revoked_certificate(entry)
        )
        return builder.sign(self.issuing_key, hashes.SHA256()).public_bytes(Encoding.PEM)

    def _build_leaf_certificate(
        self,
        public: CertificatePublicKeyTypes,
        subject: x509.Name,
        sans: tuple[str, ...],
        validity: tuple[datetime, timedelta],
    ) -> bytes:
        starts, lasts = validity
        builder = (
            x509.CertificateBuilder()
            .subject_name(subject)
            .issuer_name(self._issuing.subject)
            .public_key(public)
            .serial_number(x509.random_serial_number())
            .not_valid_before(starts)
            .not_valid_after(starts + lasts)
            .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
            .add_extension(_make_key_usage_extension(signs=False), critical=True)
            .add_extension(x509.ExtendedKeyUsage(self.usages), critical=False)
            .add_extension(
                x509.SubjectAlternativeName([_parse_general_name(san) for san in sans]),
                critical=False,
            )
            .add_extension(
                x509.AuthorityKeyIdentifier.from_issuer_public_key(self.issuing_key.public_key()),
                critical=False,
            )
        )
        return builder.sign(self.issuing_key, hashes.SHA256()).public_bytes(Encoding.DER)

    def _build_ca_certificate(self, parent: x509.Certificate | None) -> x509.Certificate:
        key = self.root_key if parent is None else self.issuing_key
        subject = _make_x509_name(f"{self.name} {'root' if parent is None else 'issuing'}")
        builder = (
            x509.CertificateBuilder()
            .subject_name(subject)
            .issuer_name(subject if parent is None else parent.subject)
            .public_key(key.public_key())
            .serial_number(x509.random_serial_number())
            .not_valid_before(now() - 365 * DAY)
            .not_valid_after(now() + 365 * DAY)
            .add_extension(
                x509.BasicConstraints(ca=True, path_length=1 if parent is None else 0),
                critical=True,
            )
            .add_extension(_make_key_usage_extension(signs=True), critical=True)
            .add_extension(
                x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False
            )
        )
        if parent is not None:
            permitted = [
                x509.DNSName(DOMAIN),
                x509.DNSName("local"),
                x509.IPAddress(ipaddress.ip_network("127.0.0.0/8")),
            ]
            builder = builder.add_extension(
                x509.NameConstraints(permitted, None), critical=True
            ).add_extension(
                x509.AuthorityKeyIdentifier.from_issuer_public_key(self.root_key.public_key()),
                critical=False,
            )
        return builder.sign(self.root_key, hashes.SHA256())


def derive_member_id(host: str) -> str:
    """Return the member ID that this CA puts in a host's certificates."""
    return hashlib.sha256(host.encode()).hexdigest()[:32]


def key_matches_certificate(key: bytes, certificate: bytes) -> bool:
    """Return whether the PEM private key matches the PEM certificate."""
    private = load_pem_private_key(key, password=None)
    public = x509.load_pem_x509_certificate(certificate).public_key()
    return private.public_key() == public


def encode_private_key_pem(key: ec.EllipticCurvePrivateKey) -> bytes:
    """Return a private key as PEM."""
    return key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())


def _make_x509_name(text: str, member_id: str = "") -> x509.Name:
    identity = [x509.NameAttribute(NameOID.SERIAL_NUMBER, member_id)] if member_id else []
    return x509.Name([*identity, x509.NameAttribute(NameOID.COMMON_NAME, text)])


def _parse_general_name(san: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(san))
    except ValueError:
        return x509.DNSName(san)


def _make_key_usage_extension(*, signs: bool) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=not signs,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        key_cert_sign=signs,
        crl_sign=signs,
        encipher_only=False,
        decipher_only=False,
    )
