"""Look up a serial in a file of CRLs that has already been verified."""

from cryptography import x509

from broker.common.certfiles.x509_fields import PARSE_ERRORS

_PEM_FOOTER = b"-----END X509 CRL-----"


def lists_serial(pem: bytes, serial: int) -> bool:
    for block in pem.split(_PEM_FOOTER)[:-1]:
        try:
            crl = x509.load_pem_x509_crl(block + _PEM_FOOTER + b"\n")
            if crl.get_revoked_certificate_by_serial_number(serial) is not None:
                return True
        except PARSE_ERRORS:
            continue
    return False
