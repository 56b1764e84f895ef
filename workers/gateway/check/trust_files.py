"""Load the check's data from the node's trust files, which were verified when written."""

from pathlib import Path

import msgspec
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding

from broker.certfiles.x509_fields import PARSE_ERRORS
from broker.host.service_files import TRUST_FILES
from broker.wire.revocation_checks import HOLDERS_FILE, NO_HOLDERS, RevokedHolders
from workers.gateway.check import logic

CA_FILE, CRL_FILE, _ = TRUST_FILES
_UNREADABLE: tuple[type[Exception], ...] = (OSError, msgspec.MsgspecError, *PARSE_ERRORS)


def load(directory: Path) -> logic.Checker:
    """Return a checker, which refuses every client if one of the files is unreadable."""
    try:
        chain = x509.load_pem_x509_certificates((directory / CA_FILE).read_bytes())
        crl = x509.load_pem_x509_crl((directory / CRL_FILE).read_bytes())  # the active CA's
        issuers = [one.public_bytes(Encoding.DER) for one in chain if one.issuer != one.subject]
        return logic.Checker(issuers, crl.public_bytes(Encoding.DER), (), _read_holders(directory))
    except _UNREADABLE:
        return logic.Checker((), b"")


def _read_holders(directory: Path) -> RevokedHolders:
    try:
        return msgspec.json.decode((directory / HOLDERS_FILE).read_bytes(), type=RevokedHolders)
    except FileNotFoundError:  # no holder has been revoked yet
        return NO_HOLDERS
