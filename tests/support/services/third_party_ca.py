"""Create the third-party CAs that docs/recipes/other-cas.md covers, each with its own tool.

Each CA has its own directory, which is also the tool's HOME. None touches a trust store.
"""

import os
import re
import subprocess
from collections.abc import Callable, Mapping
from pathlib import Path
from types import MappingProxyType

import msgspec
import pytest

from tests.support.services.doc_examples import DOCS
from tests.support.services.third_party_programs import DOWNLOAD_DIR, find_program_or_skip_test

PAGE = DOCS / "recipes/other-cas.md"
EASY_RSA = "usr/share/easy-rsa/easyrsa"
SECRET = "old-secret"
NO_EXTRA_ENV: Mapping[str, str] = MappingProxyType({})


class ThirdPartyCA(msgspec.Struct, frozen=True):
    """A third-party CA's root certificate, key and optional password file."""

    workdir: Path
    root: Path
    key: Path
    password: Path | None


def run_ca_tool(workdir: Path, *args: str, extra_env: Mapping[str, str] = NO_EXTRA_ENV) -> str:
    """Run a CA tool in its directory and return its stdout."""
    environ = {"PATH": os.environ["PATH"], "HOME": str(workdir), **extra_env}
    result = subprocess.run(
        args, cwd=workdir, env=environ, capture_output=True, text=True, check=False, timeout=60
    )
    assert result.returncode == 0, (args, result.stdout, result.stderr)
    return result.stdout


def create_easy_rsa_ca(workdir: Path) -> None:
    """Create an easy-rsa CA with a password-protected key."""
    program = next(
        (path for root in (DOWNLOAD_DIR, Path("/")) if (path := root / EASY_RSA).exists()), None
    )
    if program is None:
        pytest.skip("easy-rsa is not installed (run make services)")
    # OpenSSL reads the input password from line 1 and the output password from line 2.
    (workdir / "password").write_text(f"{SECRET}\n{SECRET}\n")
    run_ca_tool(workdir, str(program), "init-pki")
    answers = {"EASYRSA_BATCH": "1", "EASYRSA_REQ_CN": "Easy", "EASYRSA_PASSOUT": "file:password"}
    run_ca_tool(
        workdir, str(program), "build-ca", extra_env=answers | {"EASYRSA_PASSIN": "file:password"}
    )


def create_openssl_ca(workdir: Path) -> None:
    """Create the directory layout from the `openssl ca` man page."""
    (workdir / "private").mkdir()
    new = "req -x509 -newkey rsa:2048 -nodes -days 900 -subj /CN=Directory"
    files = "-keyout private/cakey.pem -out cacert.pem"
    run_ca_tool(workdir, "openssl", *new.split(), *files.split())


def create_step_ca(workdir: Path) -> None:
    """Create a step-ca CA, whose root has a path length of 1."""
    (workdir / "password").write_text(f"{SECRET}\n")
    args = "ca init --name Step --dns ca.home.arpa --address 127.0.0.1:1 --provisioner ann"
    options = "--deployment-type standalone --password-file password"
    run_ca_tool(
        workdir,
        find_program_or_skip_test("step"),
        *args.split(),
        *options.split(),
        extra_env={"STEPPATH": str(workdir)},
    )


def create_mkcert_ca(workdir: Path) -> None:
    """Create a mkcert CA by issuing a certificate, without installing the root."""
    store = {"CAROOT": str(workdir), "TRUST_STORES": "none"}
    run_ca_tool(workdir, find_program_or_skip_test("mkcert"), "old.home.arpa", extra_env=store)


SOURCES: dict[str, Callable[[Path], None]] = {
    "easy-rsa": create_easy_rsa_ca,
    "a directory of `openssl ca`": create_openssl_ca,
    "step-ca": create_step_ca,
    "mkcert": create_mkcert_ca,
}


def create_third_party_ca(source: str, workdir: Path) -> ThirdPartyCA:
    """Create a CA in an empty directory, and find its files from the recipe's table."""
    SOURCES[source](workdir)
    label = source.removeprefix("a directory of ")
    row = re.search(rf"^\| {re.escape(label)} \|(.*)\|$", PAGE.read_text("utf-8"), re.MULTILINE)
    assert row is not None, source
    root, key = (workdir / re.findall("`(.+?)`", cell)[0] for cell in row[1].split("|")[:2])
    password = workdir / "password"
    return ThirdPartyCA(workdir, root, key, password if password.exists() else None)
