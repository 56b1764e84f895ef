"""External root CAs generated with OpenSSL, like those of easy-rsa, step-ca and mkcert."""

from pathlib import Path

import msgspec

from broker.common.certfiles.loader import load_pki_file
from broker.common.clock import wall_clock_s
from broker.server.rules.pki.authority import CreatedAuthority, create_authority
from broker.server.rules.pki.external_root import get_ca_subjects_for_path_length
from tests.support.pki.factories import make_ca_profile
from tests.support.pki.openssl_helpers import run_command_in_directory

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


SERIALS = (1 << 126, 1 << 125)


def create_ca_for_chain(chain: tuple[bytes, ...]) -> CreatedAuthority:
    """Create a mesh CA with the subject names that this external chain requires."""
    names = get_ca_subjects_for_path_length(chain)
    return create_authority(
        make_ca_profile(),
        now=wall_clock_s(),
        serials=SERIALS,
        root_subject=names.root,
        issuing_subject=names.issuing,
    )
