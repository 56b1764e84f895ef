"""The mark on a client certificate that a caller without the scope `admin` has obtained.

A restore or a rollback can lose the record of such a certificate, so its serial number says so
itself: it ends with `MARK`. That leaves 94 random bits, and software that does not know the mark
sees an ordinary certificate.
"""

MARK = 0x1E55_E4CA
_MASK = 0xFFFF_FFFF


def mark(serial: int) -> int:
    return serial & ~_MASK | MARK


def is_marked(serial: int) -> bool:
    return serial & _MASK == MARK
