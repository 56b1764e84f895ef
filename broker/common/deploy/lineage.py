"""What a certbot deploy hook expects beyond a service's usual files.

A directory may already have a `cert.pem` or `privkey.pem` that certmesh did not write. Those are
never replaced or removed, so a marker file records where both are certmesh's.
"""

import os
from collections.abc import Mapping
from pathlib import Path

from broker.common.deploy.messages import Destination
from broker.common.runtime import unsafe_dirs
from broker.wire.hostname import is_dns_name

CERT = "cert.pem"
KEY = "privkey.pem"
MARKER = ".certmesh-lineage"
_PEM_END = b"-----END CERTIFICATE-----\n"


def list_managed(directory: Path) -> tuple[str, ...]:
    return (CERT, KEY, MARKER) if os.path.lexists(directory / MARKER) else ()


def build_files(destination: Destination, files: Mapping[str, bytes]) -> dict[str, bytes]:
    """Return what to write along with `files`. The marker is first, in case of a crash."""
    if not ({"key.pem", "fullchain.pem"} <= files.keys() and _should_write(destination)):
        return {}
    return {
        MARKER: f"{CERT} and {KEY} are renewed while this file exists.\n".encode(),
        CERT: files["fullchain.pem"].partition(_PEM_END)[0] + _PEM_END,
        KEY: files["key.pem"],
    }


def _should_write(destination: Destination) -> bool:
    directory = Path(destination.directory)
    if list_managed(directory):
        return True
    is_taken = any(os.path.lexists(directory / name) for name in (CERT, KEY))
    return bool(destination.command) and not destination.container and not is_taken


def read_domains(directory: Path) -> list[str]:
    """Return the deployed certificate's valid DNS names. Root's scripts put them into paths."""
    from cryptography import x509  # noqa: PLC0415 (a third of the helper's start time)

    try:
        pem = unsafe_dirs.read_file_in_untrusted_directory(directory, "fullchain.pem")
        extensions = x509.load_pem_x509_certificate(pem).extensions
        alt_names = extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except OSError, ValueError, x509.ExtensionNotFound:
        return []
    names = alt_names.get_values_for_type(x509.DNSName)
    return [name for name in names if is_dns_name(name.removeprefix("*."))]
