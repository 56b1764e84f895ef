"""Restore the root and issuing certificate files if a power failure left them empty.

Both are public and have copies on this node: the root in the membership file, the issuing
certificate in the trust directory and in the node's certificate chain. The sealed keys have no such
copy.
"""

import contextlib
from collections.abc import Iterable, Iterator
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding

from broker.common import path_checks
from broker.common.certfiles.ca_certificate import get_ca_reissue_number
from broker.common.errors import MalformedMessageError
from broker.common.runtime.files import write_atomic
from broker.common.runtime.log_events import EventName
from broker.common.runtime.logs import log
from broker.common.runtime.paths import Paths
from broker.server.authority.keys.vault import CERTIFICATE_MODE, ISSUING_FILE, KEYS_FILE, ROOT_FILE
from broker.server.rules.pki.authority import der_to_pem, pem_to_der
from broker.server.rules.pki.chain import check_is_ca, check_issued_by, parse_der_certificate
from broker.wire.node import Membership


def restore_damaged_files(paths: Paths, membership: Membership | None) -> None:
    """Rewrite a damaged root or issuing certificate file from another local copy.

    A file that cannot be repaired is left alone and is rejected when the CA key directory is
    loaded.
    """
    directory = paths.authority
    if membership is None or not path_checks.exists(directory / KEYS_FILE):
        return
    root = _read_certificate_file(directory / ROOT_FILE)
    issuing = _read_certificate_file(directory / ISSUING_FILE)
    if root is None:
        anchors = map(_try_parse_pem_certificate, (membership.root_pem, *membership.other_roots))
        known = [anchor for anchor in anchors if anchor is not None]
        matching = [anchor for anchor in known if issuing and _is_issuing_ca_of(issuing, anchor)]
        root = next(iter(matching or known), None)
        _write_certificate(directory / ROOT_FILE, root)
    if issuing is None and root is not None:
        live = paths.certificates / membership.host / "live"
        candidates = _load_certificates((paths.trust / "ca.pem", live / "chain.pem"))
        issuers = (
            candidate
            for candidate in candidates
            if candidate != root and _is_issuing_ca_of(candidate, root)
        )
        _write_certificate(
            directory / ISSUING_FILE,
            max(
                issuers,
                key=lambda issuer: (get_ca_reissue_number(issuer), issuer.not_valid_after_utc),
                default=None,
            ),
        )


def _write_certificate(path: Path, certificate: x509.Certificate | None) -> None:
    if certificate is None:
        return
    with contextlib.suppress(OSError):
        text = der_to_pem(certificate.public_bytes(Encoding.DER))
        write_atomic(path, text.encode(), CERTIFICATE_MODE)
        log(
            EventName.FILE_MENDED,
            file=str(path),
            detail="the file did not contain a valid certificate",
        )


def _read_certificate_file(path: Path) -> x509.Certificate | None:
    try:
        return _try_parse_pem_certificate(path.read_text(encoding="ascii"))
    except OSError, UnicodeDecodeError:
        return None


def _try_parse_pem_certificate(text: str) -> x509.Certificate | None:
    try:
        return parse_der_certificate(pem_to_der(text))
    except MalformedMessageError, ValueError:
        return None


def _load_certificates(files: Iterable[Path]) -> Iterator[x509.Certificate]:
    for path in files:
        with contextlib.suppress(OSError, ValueError):
            yield from x509.load_pem_x509_certificates(path.read_bytes())


def _is_issuing_ca_of(certificate: x509.Certificate, root: x509.Certificate) -> bool:
    try:
        check_is_ca(certificate)
        check_issued_by(certificate, root)
    except ValueError:
        return False
    return True
