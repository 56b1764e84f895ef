"""A minimal CA that issues certificates for the demo's HTTPS service in tests."""

import datetime as dt
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import NameOID

from broker.cli.demo.tls import TLSIdentity
from broker.common.clock import wall_clock_s


class MinimalCA:
    """One self-signed root that issues leaves directly."""

    def __init__(self) -> None:
        self._key = ec.generate_private_key(ec.SECP256R1())
        self._name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "test root")])
        basic = x509.BasicConstraints(ca=True, path_length=0)
        self._root = (
            self._make_certificate_builder(self._name, self._key.public_key())
            .add_extension(basic, critical=True)
            .sign(self._key, hashes.SHA256())
        )

    @property
    def root_certificate_pem(self) -> bytes:
        """The root certificate."""
        return self._root.public_bytes(serialization.Encoding.PEM)

    def write(self, directory: Path, server_name: str) -> TLSIdentity:
        """Issue a leaf certificate and write the same PEM files that a node stores."""
        directory.mkdir()
        key = ec.generate_private_key(ec.SECP256R1())
        host = server_name.partition(".")[0]
        subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, host)])
        names = x509.SubjectAlternativeName([x509.DNSName(server_name)])
        leaf = (
            self._make_certificate_builder(subject, key.public_key())
            .add_extension(names, critical=False)
            .sign(self._key, hashes.SHA256())
        )
        pem = leaf.public_bytes(serialization.Encoding.PEM)
        (directory / "cert.pem").write_bytes(pem)
        (directory / "fullchain.pem").write_bytes(pem)
        (directory / "chain.pem").write_bytes(self.root_certificate_pem)
        (directory / "key.pem").write_bytes(
            key.private_bytes(
                serialization.Encoding.PEM,
                serialization.PrivateFormat.PKCS8,
                serialization.NoEncryption(),
            )
        )
        return TLSIdentity(directory / "fullchain.pem", directory / "key.pem")

    def _make_certificate_builder(
        self, subject: x509.Name, public_key: ec.EllipticCurvePublicKey
    ) -> x509.CertificateBuilder:
        now = dt.datetime.fromtimestamp(wall_clock_s(), dt.UTC)
        return (
            x509.CertificateBuilder()
            .subject_name(subject)
            .issuer_name(self._name)
            .public_key(public_key)
            .serial_number(x509.random_serial_number())
            .not_valid_before(now - dt.timedelta(minutes=5))
            .not_valid_after(now + dt.timedelta(minutes=5))
        )
