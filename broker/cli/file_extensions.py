"""Keep the format of an output file from contradicting the extension of its name."""

from collections.abc import Mapping
from pathlib import PurePath

import click

_FORMATS_BY_EXTENSIONS = {
    ".pem": "pem p7b crl csr",
    ".crt .cer .cert": "pem der p7b",
    ".der": "der der-crl",
    ".p7b .p7c": "p7b",
    ".p12 .pfx .pkcs12": "p12",
    ".jks .keystore": "p12",  # Java's default format, which it reads under any name
    ".crl": "crl der-crl",
    ".csr .req": "csr",
    ".key": "key",
    ".mobileconfig": "mobileconfig",
    ".gz .tgz": "tar.gz",
    ".bks .jceks .zip .7z .tar .xz .bz2 .zst .csv .xlsx .pdf": "",
}
FORMATS: Mapping[str, list[str]] = {
    extension: formats.split()
    for extensions, formats in _FORMATS_BY_EXTENSIONS.items()
    for extension in extensions.split()
}
"""The formats that each extension promises. Other extensions promise nothing."""
DESCRIPTIONS = {
    "pem": ("PEM certificates", ".pem"),
    "der": ("a DER certificate", ".der"),
    "p7b": ("PKCS #7", ".p7b"),
    "p12": ("PKCS #12", ".p12"),
    "crl": ("PEM CRLs", ".pem"),
    "der-crl": ("a DER CRL", ".crl"),
    "csr": ("a PEM CSR", ".csr"),
    "mobileconfig": ("an Apple profile", ".mobileconfig"),
    "tar.gz": ("a compressed tar archive", ".tar.gz"),
    "jsonl": ("JSON Lines", ".jsonl"),
    "text": ("a client's configuration", ".txt"),
}
"""How to name each format in an error, and the extension to suggest."""


def get_extension(file: str | PurePath) -> str:
    return PurePath(file).suffix.lower()


def require_format_fits(file: str | PurePath, form: str) -> None:
    """Raise `click.UsageError` if the extension of `file` promises another format than `form`."""
    extension = get_extension(file)
    if form not in FORMATS.get(extension, [form]):
        content, fitting = DESCRIPTIONS[form]
        raise click.UsageError(
            f"{file} would contain {content}, which is not what {extension} means; "
            f"name it {PurePath(file).with_suffix(fitting)}"
        )
