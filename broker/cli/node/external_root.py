"""Cross-signing by an existing root CA: load its files, or write a CSR for it to sign."""

import os
import shlex
from pathlib import Path
from typing import TYPE_CHECKING

import click
import msgspec

from broker.cli.file_extensions import require_format_fits
from broker.cli.node.subprocesses import run_broker_subcommand
from broker.cli.terminal.pki_input import read_cert_key_or_csr_file
from broker.cli.terminal.prompt import PromptOptions
from broker.cli.user_files import check_new_file_can_be_created, switch_to_user_who_can_create_file
from broker.common.errors import FileRejectedError, StorageError
from broker.common.runtime.files import create_and_fsync_file
from broker.common.runtime.paths import Paths
from broker.wire.authority.cross_sign_and_migrate import CrossSignCSRParams, CrossSignCSRResult
from broker.wire.base import RedactedRepr

if TYPE_CHECKING:
    from broker.common.certfiles.contents import PKIFileContents

PASSWORD_FLAG = "--root-password-file"
PUBLIC_MODE = 0o644
CROSS_CERTIFICATE_DAYS = 3650
ROOT_KEY_PATHS = {
    "pki/ca.crt": "private/ca.key",
    "cacert.pem": "private/cakey.pem",
    "root_ca.crt": "../secrets/root_ca_key",
    "rootCA.pem": "rootCA-key.pem",
}
"""Relative key path for each root certificate name of easy-rsa, `openssl ca`, step-ca, mkcert."""


class ExternalRoot(RedactedRepr, msgspec.Struct, frozen=True):
    """An external root certificate, any intermediates, and optionally one of their keys."""

    certificates: tuple[bytes, ...]
    key: bytes = b""


def load_external_root(
    prompts: PromptOptions, root: str, key: str, password: str, *, needs_key: bool
) -> ExternalRoot:
    """Load an external root CA from the certificate file `root` and the key file `key`.

    If `key` is empty and `needs_key` is true, the key must be in `root`, as in a PKCS #12 file.
    `password` is the path of a password file, or empty.
    """

    def extract_external_root_cert_and_key(contents: PKIFileContents) -> ExternalRoot:
        if (
            needs_key
            and not key
            and not (contents.keys or contents.has_encrypted_key or contents.is_encrypted)
        ):
            raise FileRejectedError(
                f"{contents.name} contains no private key, which is required for cross-signing",
                hint="pass the key with --root-key, or use --request FILE to create a "
                "CSR to sign elsewhere",
            )
        return ExternalRoot(contents.chain(), contents.key() if needs_key and not key else b"")

    external = read_cert_key_or_csr_file(
        prompts, root, extract_external_root_cert_and_key, password=password, flag=PASSWORD_FLAG
    )
    if not key:
        return external
    private = read_cert_key_or_csr_file(
        prompts, key, lambda contents: contents.key(), password=password, flag=PASSWORD_FLAG
    )
    return ExternalRoot(external.certificates, private)


def check_csr_file_can_be_created(file: str) -> Path | None:
    """Check up front that the CSR and its extensions file can be created; return the CSR's path.

    Return None if `file` is empty.

    Raises:
        ConflictError: One of the files already exists.
    """
    if not file:
        return None
    require_format_fits(file, "csr")
    path = check_new_file_can_be_created(file, "request")
    check_new_file_can_be_created(str(get_openssl_extensions_path(path)), "request")
    return path


def write_cross_sign_csr(
    paths: Paths, file: Path, passphrase: str, root: str, kit: str = ""
) -> tuple[str, str]:
    """Write the CSR and extensions file; return the OpenSSL signing command and its output path.

    Both are quoted for a shell.

    Raises:
        BadPassphraseError: The passphrase does not decrypt the root key.
        NotFoundError: The root key is not on this node.
        StorageError: A file could not be written.
    """
    request = run_broker_subcommand(
        paths, "request-cross", CrossSignCSRParams(passphrase, kit), CrossSignCSRResult
    )
    extensions_file = get_openssl_extensions_path(file)
    try:
        with switch_to_user_who_can_create_file(file):
            create_and_fsync_file(file, _csr_to_pem(request.csr), PUBLIC_MODE)
            create_and_fsync_file(
                extensions_file, _render_openssl_extensions(request.root).encode(), PUBLIC_MODE
            )
    except OSError as error:
        raise StorageError(f"cannot write {file}: {error.strerror}") from None
    signed = file.with_suffix(".signed.pem")
    authority = root or "ROOT.pem"
    sign = (
        *("openssl", "x509", "-req", "-sha256", "-days", CROSS_CERTIFICATE_DAYS, "-in", file),
        *("-extfile", extensions_file, "-CA", authority, "-CAkey", guess_root_key_path(authority)),
        *("-CAcreateserial", "-out", signed),
    )
    return shlex.join(map(str, sign)), shlex.quote(str(signed))


def guess_root_key_path(root: str) -> str:
    """Guess the path of a root's private key from the path of its certificate."""
    for certificate, key in ROOT_KEY_PATHS.items():
        if Path(root).match(certificate):
            return os.path.normpath(Path(root).parent / key)
    return str(Path(root).with_suffix(".key"))


def get_openssl_extensions_path(file: Path) -> Path:
    """Return the path of the OpenSSL extensions file that accompanies a CSR."""
    return file.with_suffix(".ext")


def _render_openssl_extensions(root: bytes) -> str:
    from cryptography import x509  # noqa: PLC0415 (takes 0.1 s and few commands need it)

    from broker.common.certfiles.ca_certificate import get_name_constraints  # noqa: PLC0415 (as above)

    certificate = x509.load_der_x509_certificate(root)
    extensions = certificate.extensions
    key_id = extensions.get_extension_for_class(x509.SubjectKeyIdentifier).value.digest.hex(":")
    text = (
        "basicConstraints = critical, CA:TRUE, pathlen:2\n"
        "keyUsage = critical, keyCertSign, cRLSign\n"
        f"subjectKeyIdentifier = {key_id.upper()}\n"
        "authorityKeyIdentifier = keyid\n"
        "extendedKeyUsage = serverAuth\n"
    )
    if limits := get_name_constraints(certificate):
        critical = "critical, " if limits.critical else ""
        text += f"nameConstraints = {critical}DER:{limits.value.public_bytes().hex()}\n"
    return text


def _csr_to_pem(csr: bytes) -> bytes:
    from cryptography import x509  # noqa: PLC0415 (as above)
    from cryptography.hazmat.primitives.serialization import Encoding  # noqa: PLC0415

    return x509.load_der_x509_csr(csr).public_bytes(Encoding.PEM)


def cross_cert_allows_client_auth(signed: tuple[bytes, ...], root_pem: str) -> bool:
    """Return whether a cross-certificate has no EKU limit and so is also valid for clients."""
    from cryptography import x509  # noqa: PLC0415 (as above)

    from broker.common.certfiles.x509_fields import load_third_party_certificate  # noqa: PLC0415 (as above)

    root_key = x509.load_pem_x509_certificate(root_pem.encode()).public_key()
    certificates = [load_third_party_certificate(der) for der in signed]
    return any(
        not any(
            isinstance(extension.value, x509.ExtendedKeyUsage) for extension in cross.extensions
        )
        for cross in certificates
        if cross.public_key() == root_key
    )


def validate_external_root_options(*, root: str, key: str, request: str) -> None:
    """Reject invalid combinations of the `init` options for an external root."""
    if not root and (key or request):
        raise click.UsageError("--root-key and --request require --root FILE")
    if key and request:
        raise click.UsageError("--root-key and --request cannot be used together")
