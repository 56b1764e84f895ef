"""Helpers that create certificate and key files with the OpenSSL command line."""

import subprocess
from pathlib import Path

OPENSSL = "openssl"


def run_command_in_directory(directory: Path, line: str, given: bytes = b"") -> bytes:
    """Run a command in a directory and return its stdout. `line` is split on whitespace."""
    done = subprocess.run(
        line.split(), cwd=directory, input=given, capture_output=True, check=False
    )
    assert done.returncode == 0, f"{line}: {done.stderr.decode()}"
    return done.stdout


def create_certificate_chain_files(directory: Path) -> None:
    """Create `root`, `between` (the intermediate) and `leaf`, each as `.pem` and `.key`."""
    authority = "-addext basicConstraints=critical,CA:TRUE"
    run_command_in_directory(
        directory,
        f"{OPENSSL} req -x509 -newkey rsa:2048 -nodes -keyout root.key -out root.pem -days 30"
        f" -subj /O=Old/CN=root -config /dev/null {authority}",
    )
    (directory / "ca.cnf").write_text("basicConstraints=critical,CA:TRUE\n")
    (directory / "leaf.cnf").write_text("subjectAltName=DNS:web.home.arpa\n")
    for name, issuer, kind, key in (
        ("between", "root", "ca", "-newkey ec -pkeyopt ec_paramgen_curve:secp384r1"),
        ("leaf", "between", "leaf", "-newkey ec -pkeyopt ec_paramgen_curve:prime256v1"),
    ):
        run_command_in_directory(
            directory,
            f"{OPENSSL} req -new {key} -nodes -keyout {name}.key -out {name}.csr -subj /CN={name}"
            " -config /dev/null",
        )
        run_command_in_directory(
            directory,
            f"{OPENSSL} x509 -req -in {name}.csr -CA {issuer}.pem -CAkey {issuer}.key -days 20"
            f" -extfile {kind}.cnf -out {name}.pem",
        )
