"""Build the PKCS #12 files for Java, with a password that changes only if the operator changes it.

The application's settings usually have a copy of the password. A backup outside the service's
directory therefore restores it if that directory loses it.
"""

import contextlib
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.hazmat.primitives.serialization import pkcs12

from broker.common.certfiles.certificate_formats import generate_pkcs12_password
from broker.common.certfiles.x509_fields import PARSE_ERRORS
from broker.common.deploy.files import KEYSTORE, KEYSTORE_PASSWORD, TRUSTSTORE
from broker.common.deploy.messages import DeployRequest, Destination
from broker.common.runtime.files import write_atomic
from broker.common.runtime.unsafe_dirs import read_file_in_untrusted_directory


def build(destination: Destination, request: DeployRequest, backup: Path) -> dict[str, bytes]:
    """Return the files to write. The password file keeps its text, but gets the same owner.

    Raises:
        ValueError: The password is lost or unusable, or a PEM file is malformed.
    """
    has_key = "key.pem" in request.files
    roots = _list_roots(destination, request)
    if not has_key and not roots:
        return {}
    text = _load_password_file(destination, request, backup)
    encryption = serialization.BestAvailableEncryption(_parse_password(text))
    built = {KEYSTORE_PASSWORD: text}
    if has_key:
        built[KEYSTORE] = _build_keystore(request, encryption)
    if roots:
        entries = [pkcs12.PKCS12Certificate(root, _make_alias(root)) for root in roots]
        built[TRUSTSTORE] = pkcs12.serialize_java_truststore(entries, encryption)
    return built


def find_changed(destination: Destination, request: DeployRequest, backup: Path) -> list[str]:
    """Return the names of the files that are missing or have other contents."""
    password = _parse_password(_load_password_file(destination, request, backup))
    directory = Path(destination.directory)
    if not _read(directory / KEYSTORE_PASSWORD):
        return [KEYSTORE_PASSWORD]
    expected = {KEYSTORE: x509.load_pem_x509_certificates(request.files["fullchain.pem"])}
    if roots := _list_roots(destination, request):
        expected[TRUSTSTORE] = roots
    return [
        name
        for name, certificates in expected.items()
        if not _read_certificates(directory / name, password).issuperset(certificates)
    ]


def _list_roots(destination: Destination, request: DeployRequest) -> list[x509.Certificate]:
    """Return the trust store's contents. Java would take an intermediate for a trust anchor."""
    if not destination.truststore or "ca.pem" not in request.files:
        return []
    certificates = dict.fromkeys(x509.load_pem_x509_certificates(request.files["ca.pem"]))
    return [each for each in certificates if each.subject == each.issuer]


def _make_alias(root: x509.Certificate) -> bytes:
    return f"certmesh-{root.fingerprint(hashes.SHA256()).hex()[:16]}".encode()


def _read_certificates(file: Path, password: bytes) -> set[x509.Certificate]:
    try:
        _, leaf, others = pkcs12.load_key_and_certificates(_read(file), password)
    except PARSE_ERRORS:
        return set()
    return {leaf, *others} if leaf else set(others)


def _build_keystore(
    request: DeployRequest, encryption: serialization.KeySerializationEncryption
) -> bytes:
    key = serialization.load_pem_private_key(request.files["key.pem"], None)
    if not isinstance(key, ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey):
        raise ValueError("key.pem is neither an ECDSA nor an RSA key")  # noqa: TRY004 (bad input)
    leaf, *chain = x509.load_pem_x509_certificates(request.files["fullchain.pem"])
    alias = request.label.encode()
    return pkcs12.serialize_key_and_certificates(alias, key, leaf, chain, encryption)


def _load_password_file(destination: Destination, request: DeployRequest, backup: Path) -> bytes:
    """Return the text of the password file, and keep its backup current."""
    saved = _read(backup.parent.resolve() / backup.name)
    text = _read(Path(destination.directory, KEYSTORE_PASSWORD))
    if not _parse_password(text):
        text = saved
    if not text and not request.is_adding:
        raise ValueError(
            f"{KEYSTORE_PASSWORD} is missing; write the service's password to it, or repeat sudo "
            f"certmesh cert add {request.label} with its options to get a new one"
        )
    text = text or generate_pkcs12_password().encode()
    if text != saved:
        with contextlib.suppress(OSError):  # a renewal matters more than the backup
            write_atomic(backup, text)
    return text


def _parse_password(text: bytes) -> bytes:
    password = text.decode("utf-8-sig", "replace").rstrip("\r\n")
    if not (password.isascii() and password.isprintable()):
        raise ValueError(f"{KEYSTORE_PASSWORD} must be one line of ASCII, which Java requires")
    return password.encode()


def _read(file: Path) -> bytes:
    try:
        return read_file_in_untrusted_directory(file.parent, file.name)
    except FileNotFoundError:
        return b""
