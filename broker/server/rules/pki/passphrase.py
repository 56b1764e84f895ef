"""Normalize passphrases, whether they were typed, pasted or saved by an editor.

Early releases used the raw bytes, so a byte order mark or trailing space in a passphrase file
became part of the passphrase. A key slot created that way can be unlocked both with that file's
content and with the typed passphrase.
"""

from broker.common.text import normalize_text

BYTE_ORDER_MARK = b"\xef\xbb\xbf"


def normalize_passphrase(passphrase: bytes) -> bytes:
    """Return the normalized passphrase for a new key slot. Invalid UTF-8 is left unchanged."""
    try:
        return normalize_text(passphrase.decode()).encode()
    except UnicodeDecodeError:
        return passphrase


def list_variants(passphrase: bytes) -> tuple[bytes, ...]:
    """Return the forms of a passphrase to try, most likely first, because each attempt is slow."""
    normalized = normalize_passphrase(passphrase)
    forms = (normalized, passphrase, normalized + b" ")
    return tuple(dict.fromkeys((*forms, *(BYTE_ORDER_MARK + form for form in forms))))
