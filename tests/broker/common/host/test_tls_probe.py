"""The TLS probe reads a server's certificate even if the server has old or strict TLS settings."""

from pathlib import Path

import pytest

from broker.common.host.tls_probe import fetch_certificate_chain
from broker.common.settings.probe_target import choose_server_name, parse_tls_probe_target
from tests.support.pki.openssl_helpers import run_command_in_directory
from tests.support.tls_devices import KINDS, TLSDevice


@pytest.fixture(scope="module")
def pair(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("device")
    pem = run_command_in_directory(
        directory, "openssl req -x509 -newkey rsa:2048 -nodes -keyout - -subj /CN=printer"
    )
    (directory / "pair.pem").write_bytes(pem)
    return directory / "pair.pem"


@pytest.mark.parametrize("kind", KINDS)
def test_probe_reads_the_certificate_and_sends_no_data(pair: Path, kind: str) -> None:
    with TLSDevice(kind) as device:
        device.load(pair)
        chain = fetch_certificate_chain(parse_tls_probe_target(device.target), "printer.lan", 5)
    der = run_command_in_directory(pair.parent, "openssl x509 -in pair.pem -outform DER")
    assert (chain, device.server_names, device.received) == ((der,), ["printer.lan"], b"")


def test_port_without_tls_raises() -> None:
    with TLSDevice() as device, pytest.raises(OSError):  # noqa: PT011 (EOF or reset)
        fetch_certificate_chain(parse_tls_probe_target(device.target), "", 5)


@pytest.mark.parametrize(
    ("host", "names", "expected"),
    [
        ("b.lan", ("a.lan", "b.lan"), "b.lan"),
        ("b.lan", ("*.lan",), "b.lan"),
        ("10.0.0.5", ("*.x.lan", "10.0.0.5", "a.lan"), "a.lan"),
        ("other.home", ("*.lan", "10.0.0.5"), ""),
    ],
)
def test_probe_uses_a_granted_dns_name_for_sni(host: str, names: tuple[str], expected: str) -> None:
    assert choose_server_name(f"tcp://{host}:443", names) == expected
