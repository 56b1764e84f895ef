"""A probe of real TLS servers reaches the verdict that their clients would."""

import socket
from collections.abc import Iterator
from datetime import datetime
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.hazmat.primitives.serialization import Encoding

from tests.support.tls_devices import TLSDevice
from tests.support.workers.small_ca import (
    DAY,
    DOMAIN,
    SmallCA,
    certificate_der_to_pem,
    encode_private_key_pem,
    now,
)
from workers.renewal.hook import BlockingHookWaiter
from workers.renewal.outcomes import STILL_SERVES, DeploymentOutcome, decide_deployment_outcome
from workers.renewal.probe import TLSPortProber

APP = f"app.{DOMAIN}"
CA, OTHER_CA = SmallCA(), SmallCA("other")
RSA_KEY = rsa.generate_private_key(65537, 2048)


def issue(
    directory: Path,
    ca: SmallCA = CA,
    *,
    is_rsa: bool = False,
    chain: tuple[bytes, ...] | None = None,
    names: tuple[str, ...] = (APP,),
    starts: datetime | None = None,
) -> tuple[Path, str]:
    """Write a key with its chain, and return the file and the serial."""
    key = RSA_KEY if is_rsa else ec.generate_private_key(ec.SECP256R1())
    csr = x509.CertificateSigningRequestBuilder(x509.Name([])).sign(key, hashes.SHA256())
    leaf = ca.sign_csr(csr.public_bytes(Encoding.DER), "app", sans=names, starts=starts)
    serial = f"{x509.load_der_x509_certificate(leaf).serial_number:x}"
    pems = map(certificate_der_to_pem, (leaf, *((ca.issuing,) if chain is None else chain)))
    (directory / serial).write_bytes(encode_private_key_pem(key) + b"".join(pems))
    return directory / serial, serial


def probe(target: str, serial: str, revoked: tuple[str, ...] = ()) -> DeploymentOutcome:
    prober = TLSPortProber(BlockingHookWaiter(), roots=(CA.root,), revoked_serials=revoked)
    results = [prober.probe_target(target, serial, APP)]
    return decide_deployment_outcome((), results, may_roll_back=True)


@pytest.fixture
def device() -> Iterator[TLSDevice]:
    with TLSDevice("usual") as running:
        yield running


def test_valid_chain_is_served_and_the_other_key_type_is_not_asked_for_again(
    device: TLSDevice, tmp_path: Path
) -> None:
    file, serial = issue(tmp_path, names=(f"*.{DOMAIN}",))
    device.load(file)
    outcomes = {probe(device.target, serial) for _ in range(3)}
    assert (outcomes, device.connections) == ({DeploymentOutcome("served", "", False)}, 3 + 1)


@pytest.mark.parametrize(
    ("changes", "reason", "rolls_back"),
    [
        ({"chain": ()}, "no intermediate", False),
        ({"chain": (SmallCA().issuing,)}, "did not issue it", True),
        ({"names": (APP, "nas.lan")}, "does not permit the name nas.lan", True),
        ({"names": (APP, "10.0.0.5")}, "does not permit the name 10.0.0.5", True),
        ({"starts": now() - 40 * DAY}, "it expired on", True),
        ({"starts": now() + DAY}, "not valid until", True),
        ({"ca": OTHER_CA}, "untrusted CA CN=other root", True),
    ],
)
def test_expected_certificate_in_a_chain_that_clients_reject_is_not_served(
    device: TLSDevice, tmp_path: Path, *, changes: dict, reason: str, rolls_back: bool
) -> None:
    file, serial = issue(tmp_path, **changes)
    device.load(file)
    outcome = probe(device.target, serial)
    assert (outcome.state, outcome.roll_back) == ("stale", rolls_back)
    assert reason in outcome.detail


def test_revoked_second_certificate_is_a_fault_that_causes_no_rollback(
    device: TLSDevice, tmp_path: Path
) -> None:
    (file, serial), (second, revoked) = issue(tmp_path), issue(tmp_path, is_rsa=True)
    device.load(file, second)
    assert probe(device.target, serial).state == "served"
    outcome = probe(device.target, serial, revoked=(revoked,))
    assert (outcome.state, outcome.roll_back) == ("stale", False)
    assert f"{revoked[:16]} to RSA clients" in outcome.detail


def test_unrelated_second_certificate_is_a_fault_only_if_clients_get_it_by_default(
    device: TLSDevice, tmp_path: Path
) -> None:
    file, serial = issue(tmp_path)
    device.load(file, issue(tmp_path, OTHER_CA, is_rsa=True)[0])
    outcome = probe(device.target, serial)
    assert (outcome.state, "CN=other issuing to RSA clients" in outcome.detail) == ("served", True)
    file, serial = issue(tmp_path, is_rsa=True)
    device.load(file, issue(tmp_path, OTHER_CA)[0])
    outcome = probe(device.target, serial)
    assert (outcome.state, outcome.roll_back) == ("stale", False)


def test_every_address_that_answers_must_serve_the_certificate(
    device: TLSDevice, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    port, resolve = int(device.target.rpartition(":")[2]), socket.getaddrinfo

    def resolve_app_to_two_addresses(host: str, *args: object, **kwargs: object) -> list:
        hosts = ("127.0.0.1", "127.0.0.2") if host == APP else (host,)
        return [entry for each in hosts for entry in resolve(each, *args, **kwargs)]

    monkeypatch.setattr(socket, "getaddrinfo", resolve_app_to_two_addresses)
    file, serial = issue(tmp_path)
    device.load(file)
    with TLSDevice("usual", "127.0.0.2", port) as second:
        assert probe(f"tcp://{APP}:{port}", serial).state == "served"
        old_file, old_serial = issue(tmp_path)
        second.load(old_file)
        outcome = probe(f"tcp://{APP}:{port}", serial)
    assert outcome.detail.endswith(f"{STILL_SERVES} {old_serial[:16]} at 127.0.0.2")
