"""Regression tests for fuzzing findings that a single input in `corpus/` cannot cover."""

from pathlib import Path

import msgspec
import pytest

from broker.common.errors import MalformedMessageError
from broker.common.units import UnixSeconds
from broker.server.engine.node.logic.certificate import LocalCertificateState
from broker.server.rules.pki.crl import CRLS_MAX, parse_pem_crls
from broker.wire.base import Ack
from broker.wire.console_api import HookRun
from broker.wire.hosts.renewal import ReportOwnCertificate
from broker.wire.ids import Service
from broker.wire.json_files import decode_json
from tests.models.fuzz.target import run_fuzz_target
from tests.models.fuzz.targets import TARGETS
from tests.models.fuzz.targets_pki import _make_sample_crl_pem
from tests.support.mesh.in_process_broker import InProcessBroker
from tests.support.sample_messages import make_sample_message


@pytest.mark.parametrize("not_after", [0, 1_000, 2_000, 2_060])
def test_certificate_with_invalid_validity_period_is_due_immediately(
    not_after: int,
) -> None:
    own = LocalCertificateState(
        known=True,
        present=True,
        serial="0a",
        not_before=UnixSeconds(2_000),
        not_after=UnixSeconds(not_after),
    )
    for pulls in (True, False):
        assert own.compute_renewal_due_time(fraction=0.667, pulls=pulls) == 0


def test_certificate_report_without_serial_is_rejected_and_ignored(home: Path) -> None:
    """An empty serial would crash the broker in the CRL lookup."""
    broker = InProcessBroker.create_with_new_mesh(home)
    report = msgspec.structs.replace(
        make_sample_message(ReportOwnCertificate), present=True, serial="0a"
    )
    broker.ask(Service.RENEWAL, report, Ack)
    with pytest.raises(MalformedMessageError):
        broker.ask(Service.RENEWAL, msgspec.structs.replace(report, serial=""), Ack)
    assert broker.subsystems.node.own_certificate.serial == "0a"
    broker.ledger.close()


def test_parse_pem_crls_reads_multiple_crls_and_limits_their_count() -> None:
    both = parse_pem_crls(b"some words\n" + _make_sample_crl_pem())
    assert len(both) == 2
    assert both[0] == both[1]
    with pytest.raises(ValueError, match="expected between 1 and"):
        parse_pem_crls(_make_sample_crl_pem() * CRLS_MAX)
    with pytest.raises(ValueError, match="expected between 1 and"):
        parse_pem_crls(b"-----BEGIN X509 CRL-----\n")


def test_parse_pem_crls_takes_linear_time() -> None:
    """A peer can send 1 MiB of BEGIN lines, which the broker parses on its main loop."""
    run_fuzz_target(TARGETS["crl-pem"], b"-----BEGIN X509 CRL-----\n" * 40_000)


def test_decode_json_round_trips_valid_input() -> None:
    run = make_sample_message(HookRun)
    assert decode_json(msgspec.json.encode(run), HookRun) == run
