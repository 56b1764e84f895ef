"""Host name validation, shared by all code that parses, stores or signs a name.

A host name is a lowercase RFC 1123 name that does not look like a number. Programs parse
`10.1.2.3`, and even `1.2`, as an IPv4 address (WHATWG URL, section 3.5), so a host with such a name
could never be resolved.
"""

import ipaddress
import re
import unicodedata

HOST_LENGTH_MAX = 253
"""RFC 1035 2.3.4: 255 octets on the wire, 253 as text."""
COMMON_NAME_LENGTH_MAX = 64
"""ub-common-name in RFC 5280, appendix A. A longer host name appears only as the first SAN."""
LABEL_LENGTH_MAX = 63
"""RFC 1035 2.3.4; the name of an mDNS service is one label."""
SANS_MAX = 64
"""Maximum number of names and addresses in one certificate."""
HASH_SUFFIX_DIGITS = 8
DEFAULT_NAMES = ("*.home.arpa", "*.local", "*.internal")
"""What a new CA may sign."""

LABEL = r"[a-z0-9](?:[a-z0-9-]{0,61}[a-z0-9])?"
"""Regular expression for one DNS label (RFC 1123, section 2.1)."""

_LABELS = re.compile(rf"{LABEL}(?:\.{LABEL})*")
_NUMBER = re.compile(r"[0-9]+|0x[0-9a-f]*")


def is_dns_name(text: str) -> bool:
    """Return whether `text` is a valid host name."""
    return consists_of_dns_labels(text) and not looks_like_ip_address(text)


def normalize_dns_name(text: str) -> str:
    """Return a name as it appears in a certificate, without validating it.

    The result is lowercase, has no trailing dot, and has its international labels in `xn--` form
    (RFC 5891).
    """
    name = text.lower().removesuffix(".") if text.strip(".") and ".." not in text else text
    if name.isascii() or len(name) > HOST_LENGTH_MAX:
        return name
    return ".".join(map(_encode_label, unicodedata.normalize("NFC", name).split(".")))


def _encode_label(label: str) -> str:
    """Return the `xn--` form of an international label, and any other label unchanged.

    The standard library's `idna` codec implements IDNA 2003, which turns `ß` into `ss`, so that
    browsers would ask for another name.
    """
    is_international = (
        not label.isascii()
        and label == label.strip("-")
        and not any(map(is_char_forbidden_in_dns_label, label))
    )
    return f"xn--{label.encode('punycode').decode()}" if is_international else label


def is_char_forbidden_in_dns_label(character: str) -> bool:
    """Return whether a character is impossible even in an international label."""
    return character != "-" and (
        unicodedata.category(character) not in {"Ll", "Lo", "Lm", "Mn", "Mc", "Nd"}
        or not unicodedata.is_normalized("NFKC", character)
    )


def is_ip_address(text: str) -> bool:
    """Return whether `text` is an IPv4 or IPv6 address in standard notation."""
    try:
        ipaddress.ip_address(text)
    except ValueError:
        return False
    return True


def looks_like_ip_address(text: str) -> bool:
    """Return whether programs would parse `text` as an IP address.

    A number without a dot is allowed, because the mesh domain is appended to it.
    """
    _, dot, last = text.rpartition(".")
    if dot and _NUMBER.fullmatch(last):
        return True
    return ":" in text and is_ip_address(text)


def consists_of_dns_labels(text: str) -> bool:
    """Return whether `text` consists of DNS labels, and so is safe in paths, logs and TXT records.

    This accepts IPv4 addresses. Older releases allowed them as host names, and such a host must be
    able to read its own files until it is renamed.
    """
    return 0 < len(text) <= HOST_LENGTH_MAX and _LABELS.fullmatch(text) is not None


def truncate_name_with_hash_suffix(name: str, length: int) -> str:
    """Shorten `name` to at most `length` bytes, adding a hash suffix to keep it unique."""
    raw = name.encode()
    if len(raw) <= length:
        return name
    import hashlib  # noqa: PLC0415 (loads OpenSSL, and is rarely needed)

    suffix = hashlib.sha256(raw).hexdigest()[:HASH_SUFFIX_DIGITS]
    return raw[: length - HASH_SUFFIX_DIGITS - 1].decode(errors="ignore") + "-" + suffix
