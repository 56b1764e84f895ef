"""A minimal test CA for TLS server tests, and helpers that write a node's certificate files."""

import ssl
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path

import msgspec
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    NoEncryption,
    PrivateFormat,
)
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from broker.common.clock import wall_clock_s
from broker.common.runtime.paths import Paths
from broker.wire.node import Membership, NodeEndpoint

DAY_S = 86_400
SERVER_NAME = "atlas.lab.internal"
ENDPOINT = NodeEndpoint(
    host="atlas",
    addresses=("127.0.0.1",),
    enroll_port=7642,
    mesh_port=7643,
    server_name=SERVER_NAME,
)


@dataclass(frozen=True)
class LeafAndKey:
    """A leaf certificate and its private key. `chain` starts with the leaf."""

    chain: bytes
    key: bytes
    serial: str
    fingerprint: str


class TLSServerTestCA:
    """A test CA with a root and one issuing certificate."""

    def __init__(self, name: str = "lab") -> None:
        self._root_key = ec.generate_private_key(ec.SECP256R1())
        self._issuing_key = ec.generate_private_key(ec.SECP256R1())
        self._root_name = _make_x509_name(f"{name} root")
        self._issuing_name = _make_x509_name(f"{name} issuing")
        self.root = self._sign_ca_certificate(self._root_name, self._root_key)
        self.issuing = self._sign_ca_certificate(self._issuing_name, self._issuing_key)

    @property
    def root_pem(self) -> str:
        """The root certificate in PEM format."""
        return self.root.public_bytes(Encoding.PEM).decode()

    def issue_leaf(
        self,
        host: str = "atlas",
        *,
        from_s: int = -60,
        until_s: int = DAY_S,
        serial: int | None = None,
    ) -> LeafAndKey:
        """Issue a leaf certificate whose validity is given in seconds relative to now."""
        key = ec.generate_private_key(ec.SECP256R1())
        usages = [ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH]
        certificate = (
            x509.CertificateBuilder()
            .subject_name(_make_x509_name(host))
            .issuer_name(self._issuing_name)
            .public_key(key.public_key())
            .serial_number(serial or x509.random_serial_number())
            .not_valid_before(_time_from_now(from_s))
            .not_valid_after(_time_from_now(until_s))
            .add_extension(x509.SubjectAlternativeName([x509.DNSName(SERVER_NAME)]), critical=False)
            .add_extension(x509.ExtendedKeyUsage(usages), critical=False)
            .add_extension(_authority_key_identifier(self._issuing_key), critical=False)
            .sign(self._issuing_key, hashes.SHA256())
        )
        pem = certificate.public_bytes(Encoding.PEM) + self.issuing.public_bytes(Encoding.PEM)
        return LeafAndKey(
            chain=pem,
            key=key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()),
            serial=f"{certificate.serial_number:x}",
            fingerprint=certificate.fingerprint(hashes.SHA256()).hex(),
        )

    def make_client_tls_context(self, path: Path, pair: LeafAndKey | None = None) -> ssl.SSLContext:
        """Return a TLS client context that trusts this CA and presents `pair`, if given."""
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.load_verify_locations(cadata=self.root_pem)
        if pair is not None:
            file = path / f"client-{pair.serial}.pem"
            file.write_bytes(pair.key + pair.chain)
            context.load_cert_chain(file)
        return context

    def _sign_ca_certificate(
        self, name: x509.Name, key: ec.EllipticCurvePrivateKey
    ) -> x509.Certificate:
        usage = x509.KeyUsage(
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
        subject = x509.SubjectKeyIdentifier.from_public_key(key.public_key())
        return (
            x509.CertificateBuilder()
            .subject_name(name)
            .issuer_name(self._root_name)
            .public_key(key.public_key())
            .serial_number(x509.random_serial_number())
            .not_valid_before(_time_from_now(-DAY_S))
            .not_valid_after(_time_from_now(DAY_S * 30))
            .add_extension(x509.BasicConstraints(ca=True, path_length=None), critical=True)
            .add_extension(usage, critical=True)
            .add_extension(subject, critical=False)
            .add_extension(_authority_key_identifier(self._root_key), critical=False)
            .sign(self._root_key, hashes.SHA256())
        )


def install_live_certificate(
    paths: Paths, pair: LeafAndKey, *, key: bytes | None = None, host: str = "atlas"
) -> None:
    """Install `pair` as the live certificate. Pass `key` to install a mismatched key."""
    store = paths.certificates / host
    version = store / f"v{len(list(store.glob('v*'))) + 1:04}"
    version.mkdir(parents=True)
    (version / "fullchain.pem").write_bytes(pair.chain)
    (version / "key.pem").write_bytes(key or pair.key)
    staged = store / "next"
    staged.symlink_to(version.name)
    staged.replace(store / "live")


def write_membership_file(paths: Paths, root_pem: str, host: str = "atlas") -> None:
    """Write a membership file that trusts the given root."""
    membership = Membership(
        mesh_id="aa",
        mesh_name="lab",
        pin="bb",
        root_pem=root_pem,
        host=host,
        member_id="cc",
        server_name=SERVER_NAME,
        primary=ENDPOINT,
    )
    paths.membership.write_bytes(msgspec.json.encode(membership))


def _authority_key_identifier(key: ec.EllipticCurvePrivateKey) -> x509.AuthorityKeyIdentifier:
    """Return the authority key identifier, which Python 3.13 and later require by default."""
    return x509.AuthorityKeyIdentifier.from_issuer_public_key(key.public_key())


def _time_from_now(offset_s: int) -> datetime:
    return datetime.fromtimestamp(wall_clock_s() + offset_s, tz=UTC)


def _make_x509_name(common: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, common)])
