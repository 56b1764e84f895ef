"""External root CAs generated with OpenSSL, like those of easy-rsa, step-ca and mkcert."""

from pathlib import Path

import msgspec

from broker.certfiles.loader import load_pki_file
from tests.certfiles.openssl_helpers import run_command_in_directory

ROOT_KINDS = {
    "RSA, any length": ("rsa:2048", "CA:TRUE"),
    "P-384, any length": ("ec -pkeyopt ec_paramgen_curve:secp384r1", "CA:TRUE"),
    "one below": ("ec -pkeyopt ec_paramgen_curve:prime256v1", "CA:TRUE,pathlen:1"),
    "none below": ("rsa:2048", "CA:TRUE,pathlen:0"),
    "no key identifier": (
        "rsa:2048",
        "CA:TRUE -addext subjectKeyIdentifier=none -addext authorityKeyIdentifier=none",
    ),
}


class ExternalRootFiles(msgspec.Struct, frozen=True):
    """An external root CA, stored as `root.pem` and `root.key` in its own directory."""

    place: Path
    certificate: bytes
    key: bytes


def make_external_root(directory: Path, kind: str, days: int = 900) -> ExternalRootFiles:
    """Generate a root CA of one of the `ROOT_KINDS` in an empty directory."""
    key, basic = ROOT_KINDS[kind]
    run_command_in_directory(
        directory,
        f"openssl req -x509 -newkey {key} -nodes -keyout root.key -out root.pem -days {days}"
        f" -subj /O=Home/CN=Old -config /dev/null -addext basicConstraints=critical,{basic}",
    )
    certificate = load_pki_file((directory / "root.pem").read_bytes(), "root.pem").certificates[0]
    return ExternalRootFiles(
        directory, certificate, load_pki_file((directory / "root.key").read_bytes(), "it").key()
    )
