"""Factories for real CAs, keys and CSRs."""

import functools
import hashlib
import secrets
from collections.abc import Callable, Iterable, Sequence

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.asymmetric.types import CertificateIssuerPrivateKeyTypes
from cryptography.hazmat.primitives.serialization import Encoding
from cryptography.x509.oid import NameOID

from broker.server.rules.pki.authority import CAProfile, CreatedAuthority, create_authority
from broker.server.rules.pki.issuer import Issuer
from broker.server.rules.pki.profile import LeafProfile
from broker.server.rules.pki.seal import KDFCost, SealedKeys, encrypt_new_ca_keys

NOW = 1_780_000_000
DAY = 86_400
MESH_ID = "ab" * 16
MEMBER_ID = "cd" * 16
NAMES = ("*.home.arpa", "*.internal")
NETWORKS = ("10.0.0.0/8", "192.168.0.0/16", "fc00::/7")
CHEAP_KDF = KDFCost(memory_kib=64, passes=1, lanes=1)
PASSPHRASE = b"correct horse battery staple"
CREDENTIAL = bytes(range(32))
TOTP_SECRET = b"12345678901234567890"


def make_ca_profile(
    names: Sequence[str] = NAMES,
    networks: Sequence[str] = NETWORKS,
    issuer_lifetime_s: int = 730 * DAY,
) -> CAProfile:
    """Return the profile of a small mesh."""
    return CAProfile(
        mesh_id=MESH_ID,
        mesh_name="home",
        permitted_names=tuple(names),
        permitted_networks=tuple(networks),
        root_lifetime_s=3650 * DAY,
        issuer_lifetime_s=issuer_lifetime_s,
    )


def create_test_ca(profile: CAProfile | None = None, now: int = NOW) -> CreatedAuthority:
    serials = (1 + secrets.randbits(126), 1 + secrets.randbits(126))
    return create_authority(profile or make_ca_profile(), now=now, serials=serials)


@functools.cache
def authority() -> CreatedAuthority:
    """Return the cached CA that most tests share."""
    return create_test_ca()


def make_issuer_for_ca(created: CreatedAuthority) -> Issuer:
    """Return an `Issuer` for this CA."""
    return Issuer.open(root=created.root, issuing=created.issuing, issuing_key=created.issuing_key)


@functools.cache
def get_shared_ca_issuer() -> Issuer:
    """Return the issuer of the shared CA."""
    return make_issuer_for_ca(authority())


@functools.cache
def get_cached_member_key() -> ec.EllipticCurvePrivateKey:
    """Return a cached P-256 member key."""
    return ec.generate_private_key(ec.SECP256R1())


def make_csr_der(
    key: CertificateIssuerPrivateKeyTypes | None = None,
    *,
    common_name: str = "web",
    sans: Iterable[x509.GeneralName] = (x509.DNSName("web.home.arpa"),),
    extensions: Iterable[x509.ExtensionType] = (),
    algorithm: hashes.HashAlgorithm | None = hashes.SHA256(),  # noqa: B008 (a constant)
) -> bytes:
    """Return a correctly signed, DER-encoded CSR."""
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, common_name)] if common_name else [])
    draft = x509.CertificateSigningRequestBuilder().subject_name(name)
    names = list(sans)
    if names:
        draft = draft.add_extension(x509.SubjectAlternativeName(names), critical=False)
    for extension in extensions:
        draft = draft.add_extension(extension, critical=False)
    return draft.sign(key or get_cached_member_key(), algorithm).public_bytes(Encoding.DER)  # type: ignore[arg-type]  # Ed25519 takes None


def make_leaf_profile(
    *,
    host: str = "web",
    sans: tuple[str, ...] = ("web.home.arpa", "10.0.0.5"),
    not_after: int = NOW + 30 * DAY,
    serial: int = 0,
) -> LeafProfile:
    """Return the profile of an ordinary leaf."""
    return LeafProfile(
        serial=serial or 1 + secrets.randbits(127),
        host=host,
        sans=sans,
        not_before=NOW - 60,
        not_after=not_after,
        mesh_id=MESH_ID,
        member_id=MEMBER_ID,
    )


def make_seeded_urandom(seed: bytes = b"seed") -> Callable[[int], bytes]:
    """Return a seeded replacement for `os.urandom` that yields different bytes on each call."""
    drawn = 0

    def next_random_bytes(count: int) -> bytes:
        nonlocal drawn
        drawn += 1
        return hashlib.shake_256(seed + drawn.to_bytes(4, "big")).digest(count)

    return next_random_bytes


def make_encrypted_ca_keys(credential: bytes | None = CREDENTIAL) -> SealedKeys:
    """Return the shared CA's encrypted keys, using a cheap key derivation."""
    return encrypt_new_ca_keys(
        authority(),
        mesh_id=MESH_ID,
        totp_secret=TOTP_SECRET,
        passphrase=PASSPHRASE,
        credential=credential,
        kdf=CHEAP_KDF,
        entropy=make_seeded_urandom(),
        now=NOW,
    )
