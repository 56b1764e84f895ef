"""A CA that is not the mesh's, and the files that its ACME clients write."""

from datetime import UTC, datetime
from pathlib import Path
from typing import NamedTuple

import msgspec
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from broker.common.clock import wall_clock_s
from broker.common.deploy.messages import Source
from broker.common.units import DAY_S

NAME = "mail.example.org"


class Issued(NamedTuple):
    key: ec.EllipticCurvePrivateKey
    chain: list[x509.Certificate]

    @property
    def serial(self):
        return f"{self.chain[0].serial_number:x}"

    @property
    def fullchain(self):
        return b"".join(one.public_bytes(Encoding.PEM) for one in self.chain)

    def encode_key(self, form=PrivateFormat.PKCS8, encoding=Encoding.PEM):
        return self.key.private_bytes(encoding, form, NoEncryption())

    def save(self, directory: Path) -> Source:
        """Write the pair as certbot does: numbered files, and symlinks to the newest."""
        live, archive = directory / "live" / NAME, directory / "archive" / NAME
        live.mkdir(parents=True, exist_ok=True)
        archive.mkdir(parents=True, exist_ok=True)
        for name, content in (("fullchain", self.fullchain), ("privkey", self.encode_key())):
            (archive / f"{name}{self.serial}.pem").write_bytes(content)
            (live / f"{name}.pem").unlink(missing_ok=True)
            (live / f"{name}.pem").symlink_to(f"../../archive/{NAME}/{name}{self.serial}.pem")
        return Source(str(live / "fullchain.pem"), str(live / "privkey.pem"), (NAME,))


class PublicCA:
    def __init__(self, intermediates: int = 2) -> None:
        self._issuer = _sign(None, "Root", 3650 * DAY_S)
        self.root = self._issuer.fullchain
        for number in range(intermediates):
            self._issuer = _sign(self._issuer, f"R{number}", 3650 * DAY_S)

    def trust(self, directory: Path, monkeypatch) -> PublicCA:
        """Make this the system's root, beside an unrelated older one."""
        (directory / "roots.pem").write_bytes(
            _sign(None, "Old", DAY_S, age_s=9).fullchain + self.root
        )
        monkeypatch.setenv("SSL_CERT_FILE", str(directory / "roots.pem"))
        return self

    def issue(self, *names: str, lifetime_s: int = 90 * DAY_S, key=None, age_s=0) -> Issued:
        issued = _sign(self._issuer, "", lifetime_s, names or (NAME,), key=key, age_s=age_s)
        return Issued(issued.key, issued.chain[:-1])


def _sign(issuer, title, lifetime_s, names=(), *, key=None, age_s=0) -> Issued:
    key = key or ec.generate_private_key(ec.SECP256R1())
    subject = x509.Name.from_rfc4514_string(f"CN={title or names[0]},O=Example Trust")
    signer, above = issuer or (key, [])
    start, is_ca = wall_clock_s() - age_s, not names
    usage = x509.KeyUsage(True, False, False, False, False, is_ca, is_ca, False, False)
    builder = (
        x509.CertificateBuilder(
            above[0].subject if above else subject,
            subject,
            key.public_key(),
            x509.random_serial_number(),
            datetime.fromtimestamp(start, UTC),
            datetime.fromtimestamp(start + lifetime_s, UTC),
        )
        .add_extension(x509.BasicConstraints(is_ca, None), critical=True)
        .add_extension(usage, critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
        .add_extension(
            x509.AuthorityKeyIdentifier.from_issuer_public_key(signer.public_key()), critical=False
        )
    )
    if names:
        sans = x509.SubjectAlternativeName(list(map(x509.DNSName, names)))
        usages = x509.ExtendedKeyUsage([x509.ExtendedKeyUsageOID.SERVER_AUTH])
        builder = builder.add_extension(sans, critical=False).add_extension(usages, critical=False)
    return Issued(key, [builder.sign(signer, hashes.SHA256()), *above])


def encode_traefik_store(**resolvers: list[Issued]) -> bytes:
    """Return an `acme.json` as Traefik 2 and 3 write it."""

    def describe(issued):
        name = issued.chain[0].subject.get_attributes_for_oid(x509.NameOID.COMMON_NAME)[0].value
        key = issued.encode_key(PrivateFormat.TraditionalOpenSSL)
        pair = {"certificate": issued.fullchain, "key": key}
        return {"domain": {"main": name}, **pair, "Store": "default"}

    account = {"Email": "", "PrivateKey": b"the account's key", "KeyType": "4096"}
    store = {
        name: {"Account": account, "Certificates": list(map(describe, issued)) or None}
        for name, issued in resolvers.items()
    }
    return msgspec.json.format(msgspec.json.encode(store))
