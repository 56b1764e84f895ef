"""Sign with a key in the caller's GnuPG keyring. Only gpg ever handles the private key."""

import re
import subprocess
import tempfile
from pathlib import Path

from contrib.packages.targets import BuildError


def check_key(fingerprint: str) -> None:
    """Raise `BuildError` unless the key can sign now. gpg may ask for its passphrase."""
    # A name could match several keys. The value is not repeated, as it may be the key itself.
    if not re.fullmatch(r"[0-9A-Fa-f]{40}", fingerprint):
        raise BuildError(
            "SIGNING_KEY must be a key's fingerprint of 40 hexadecimal digits; "
            "find it with: gpg --list-secret-keys"
        )
    with tempfile.TemporaryDirectory() as work:
        sample = Path(work, "sample")
        sample.touch()
        sign_detached(fingerprint, sample)


def export_public_key(fingerprint: str, output: Path) -> None:
    _run_gpg(fingerprint, output, "--export-options=export-minimal", "--export", fingerprint)


def sign_inline(fingerprint: str, file: Path, output: Path) -> None:
    _run_gpg(fingerprint, output, "--clearsign", file)


def sign_detached(fingerprint: str, file: Path) -> None:
    """Write the signature to `FILE.asc`."""
    _run_gpg(fingerprint, Path(f"{file}.asc"), "--detach-sign", file)


def _run_gpg(fingerprint: str, output: Path, *arguments: str | Path) -> None:
    # The caller's gpg.conf may prefer a digest that apt rejects.
    options = ("--batch", "--armor", "--digest-algo=SHA512", "--local-user", fingerprint)
    command = ("gpg", *options, "--output", output, *arguments)
    if subprocess.run(command, check=False).returncode != 0:
        raise BuildError(
            f"gpg cannot use the key {fingerprint}; check that `gpg --list-secret-keys` lists it, "
            "that it has not expired, and that gpg has a terminal to ask for its passphrase"
        )
