"""`cert inspect` shows what a file holds, and what servers and clients would object to."""

import contextlib
import ssl
import subprocess
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from broker.common.runtime.exit_codes import Exit
from tests.support.cli.cli_runner import COMMAND, Certmesh
from tests.support.pki.openssl_helpers import run_command_in_directory
from tests.support.services.third_party_programs import find_program_or_skip_test

Inspect = Callable[..., tuple[int, list[dict[str, Any]]]]
EC = "-newkey ec -pkeyopt ec_paramgen_curve:P-256"
CA = "-addext basicConstraints=critical,CA:TRUE"
SERVER = "-addext extendedKeyUsage=serverAuth -CA middle -CAkey middle.key"
SAN = "-addext subjectAltName=DNS:nas.home.arpa,email:ann@example.org"
CERTIFICATES = {
    "root": f"{EC} {CA} -set_serial 0",
    "middle": f"{EC} {CA} -CA root -CAkey root.key -addext nameConstraints=permitted;DNS:home.arpa",
    "outside": f"{EC} {SERVER} -addext subjectAltName=DNS:nas.lan",
    "leaf": f"{EC} {SERVER} {SAN}",
    "nameless": f"{EC} {SERVER}",
    "sha1": f"{EC} {SERVER} {SAN} -sha1",
    "short": f"-newkey rsa:1024 {SERVER} {SAN}",
}
TEXTS = {
    "static": "-----BEGIN OpenVPN Static key V1-----\n01a\n-----END OpenVPN Static key V1-----\n",
    "tag": "<cert>\n",
    "garbled": "-----BEGIN CERTIFICATE-----\nMAMCAQE=\n-----END CERTIFICATE-----\n",
    "cut": "-----BEGIN CERTIFICATE-----\nMIIB\n",
}


@pytest.fixture(scope="module")
def parts(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A directory with one file for each name in `CERTIFICATES` and `TEXTS`."""
    directory = tmp_path_factory.mktemp("parts")
    for name, options in CERTIFICATES.items():
        run_command_in_directory(
            directory,
            f"openssl req -x509 -config /dev/null -nodes -keyout {name}.key -out {name} "
            f"-subj /CN={name} {options}",
        )
    for name, text in TEXTS.items():
        (directory / name).write_text(text)
    return directory


@pytest.fixture
def inspect(parts: Path, certmesh: Certmesh) -> Inspect:
    """Inspect the concatenation of the named parts."""

    def run(names: str, encoding: str = "utf-8", newline: str = "\n") -> Any:
        text = "".join((parts / name).read_text() for name in names.split())
        content = text.replace("\n", newline).encode(encoding)
        result = certmesh("cert", "inspect", "-", "--json", typed=content)
        return result.status, result.body["items"]

    return run


@pytest.mark.parametrize(
    ("names", "faulty"),
    [
        ("leaf middle root", []),
        ("leaf.key leaf middle", []),
        ("root middle", []),
        ("middle root middle.key", []),
        ("leaf middle middle.key", [2]),
        ("leaf leaf middle", []),
        ("middle leaf", [0]),
        ("leaf root middle", [1]),
        ("leaf root", [0]),
        ("root middle tag leaf leaf.key static", []),
        ("outside middle root", [0]),
        ("nameless middle", [0]),
        ("sha1 middle", [0]),
        ("short middle", [0]),
        ("leaf garbled middle", [1]),
        ("leaf cut middle", [1]),
    ],
)
def test_objects_keep_their_order_and_only_faulty_ones_have_a_problem(
    inspect: Inspect, names: str, faulty: list[int]
) -> None:
    status, items = inspect(names)
    expected = [f"CN={name}" * (name in CERTIFICATES) for name in names.split() if name != "tag"]
    assert [item["subject"] for item in items] == expected
    assert [index for index, item in enumerate(items) if item["problem"]] == faulty
    assert status == (Exit.ATTENTION if faulty else Exit.OK)


def test_unknown_block_is_named_and_every_kind_of_name_is_shown(inspect: Inspect) -> None:
    _, (block, leaf) = inspect("static leaf")
    assert (block["kind"], block["note"]) == ("other block", "OpenVPN Static key V1")
    assert leaf["names"] == ["nas.home.arpa", "ann@example.org"]


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "cp1252"])
def test_windows_encodings_give_the_same_result(inspect: Inspect, encoding: str) -> None:
    names = "root tag leaf leaf.key static"
    assert inspect(names, encoding, "\r\n") == inspect(names)


@pytest.mark.parametrize(
    ("old", "new", "encoding"),
    [
        ("\n", "\n", "utf-8"),
        ("\n", " \r\n", "utf-8-sig"),
        ("\n", "\r\n", "utf-16"),
        ("\n", "", "utf-8"),
        ("\n", "\n  ", "utf-8"),
        ("-\n-", "--", "utf-8"),
        (" ", "\N{NO-BREAK SPACE}", "utf-8"),
    ],
)
def test_layout_gets_a_warning_if_openssl_misses_a_certificate(
    parts: Path, certmesh: Certmesh, old: str, new: str, encoding: str
) -> None:
    chain = (parts / "leaf").read_text() + (parts / "middle").read_text()
    (file := parts / "layout.pem").write_bytes(chain.replace(old, new).encode(encoding))
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    with contextlib.suppress(ssl.SSLError):
        context.load_verify_locations(file)
    result = certmesh("cert", "inspect", str(file))
    assert (result.status, bool(result.err)) == (Exit.OK, context.cert_store_stats()["x509"] < 2)


def test_no_break_spaces_hide_no_block(parts: Path, certmesh: Certmesh) -> None:
    pasted = (parts / "middle").read_text().replace(" ", "\N{NO-BREAK SPACE}")
    result = certmesh("cert", "inspect", "-", "--json", typed=(parts / "leaf").read_text() + pasted)
    assert [item["subject"] for item in result.body["items"]] == ["CN=leaf", "CN=middle"]


def test_key_with_a_damaged_header_is_not_quoted(parts: Path, certmesh: Certmesh) -> None:
    key = (parts / "leaf.key").read_text()
    result = certmesh("cert", "inspect", "-", typed=key.replace("KEY-----\n", "KEY\n", 1))
    assert result.status == Exit.REFUSED
    assert key.splitlines()[1] not in result.out + result.err


@pytest.mark.filterwarnings("error")
def test_serial_zero_causes_no_library_warning(inspect: Inspect) -> None:
    assert inspect("root root.key")[1][0]["serial"] == "0"


@pytest.mark.long
def test_no_command_prints_library_warnings(parts: Path, home: Path) -> None:
    command = [*COMMAND, "--home", str(home), "cert", "needs-renewal", str(parts / "root")]
    done = subprocess.run(
        [*command, "--expires-in", "1h"], capture_output=True, text=True, check=False
    )
    assert done.stderr == "not due\n"


@pytest.mark.parametrize("kind", ["ed25519", "ecdsa"])
def test_ssh_keys_and_certificates_agree_with_ssh_keygen(
    parts: Path, inspect: Inspect, kind: str
) -> None:
    keygen = find_program_or_skip_test("ssh-keygen")
    for name in (kind, f"{kind}-ca"):
        subprocess.run([keygen, "-q", "-t", kind, "-N", "", "-f", parts / name], check=True)
    key, ca = (
        run_command_in_directory(parts, f"{keygen} -lf {name}").decode().split()[1]
        for name in (kind, f"{kind}-ca")
    )
    sign = f"{keygen} -q -s {kind}-ca -I alice -n admins,backup -z 7"
    run_command_in_directory(parts, f"{sign} {kind}.pub")
    status, (certificate, public) = inspect(f"{kind}-cert.pub {kind}.pub", "utf-16", "\r\n")
    assert (status, public["kind"], public["fingerprint"]) == (Exit.OK, "SSH public key", key)
    fields = ("kind", "subject", "names", "usage", "issuer", "fingerprint", "not_after")
    expected = ["SSH certificate", "alice", ["admins", "backup"], ["user"], ca, key, None]
    assert [certificate[field] for field in fields] == expected
    assert [item["kind"] for item in inspect(kind)[1]] == ["SSH private key"]

    run_command_in_directory(parts, f"{sign} -V -2d:-1d {kind}.pub")
    status, (certificate,) = inspect(f"{kind}-cert.pub")
    assert (status, certificate["problem"]) == (Exit.ATTENTION, "expired")
