"""What a node reports about a service: the failed step, and the certificate that is in use."""

import errno
import os
import shutil
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from broker.common.deploy.messages import DeployResult
from broker.common.deploy.service import STATUS_FILE, read_status
from broker.common.errors import ApprovalDeniedError, ApprovalPendingError
from broker.wire.certificates.deployments import DetailParts, judge_report
from tests.support.mesh.in_process_mesh import install_fake_clock
from tests.support.tls_devices import TLSDevice
from tests.support.workers.service_cert_harness import (
    DAY_S,
    ServiceCertHarness,
    log_events,
    read_events,
)
from workers.renewal.services import helper_client, reports


@pytest.fixture
def clock():
    with install_fake_clock() as clock:
        yield clock


@pytest.fixture
def harness(clock, paths, settings):  # noqa: ARG001 (the CA needs the fake time)
    return ServiceCertHarness(paths, settings)


def test_expiry_follows_the_loaded_certificate_when_no_rollback_is_possible(clock, harness, home):
    harness.add(command=log_events(home, f"test ! -e {home}/broken"))
    first = harness.report
    (home / "broken").touch()
    for days in (21, 10):  # due, and then expired
        clock.advance(days * DAY_S * 1000)
        harness.renew_due_and_get_error()
        report = harness.report
        assert (report.state, report.step) == ("failed", "reload")
        assert (report.serial, report.not_after) == (first.serial, first.not_after)
    assert harness.live.readlink().name == "v0002"
    (home / "broken").unlink()
    clock.advance(3_600_000)
    assert harness.renew_due_and_get_error() == ""
    assert harness.report.not_after > first.not_after


def test_failed_copy_is_retried_as_soon_as_the_directory_is_repaired(clock, harness, home):
    harness.add(place=str(home / "tls"))
    for _ in range(6):
        clock.advance(3_600_000)
        harness.renew_due_and_get_error()
    assert (harness.report.state, harness.report.step, harness.report.serial) == (
        "failed",
        "copy",
        "",
    )
    (home / "tls").mkdir()
    clock.advance(40_000)
    assert (harness.renew_due_and_get_error(), harness.report.state) == ("", "installed")


def test_deleted_copies_are_restored_but_a_new_neighbor_causes_no_reload(clock, harness, home):
    tls = home / "tls"
    harness.add(place=str(tls), created=str(tls), command=log_events(home))
    for change, events in (((tls / "notes").touch, 1), (lambda: shutil.rmtree(tls), 2)):
        change()
        clock.advance(40_000)
        assert (harness.renew_due_and_get_error(), len(read_events(home))) == ("", events)
    assert (tls / "key.pem").read_bytes() == (harness.live / "key.pem").read_bytes()


@pytest.mark.long
def test_port_is_checked_between_renewals_and_an_idle_check_writes_nothing(clock, harness, home):
    with TLSDevice("tls12-rsa") as device:
        options = {"key": "rsa2048", "probes": (device.target,), "probe_wait_ms": 0}
        harness.add(**options)
        shutil.copy(harness.live / "combined.pem", home / "old.pem")
        harness.add(renew=True, **options)
        device.load(harness.live / "combined.pem")

        def check_again():
            clock.advance(40_000)
            harness.renew_due_and_get_error()
            return harness.report.state, harness.report.step

        assert check_again() == ("served", "")
        status = harness.directory / "wiki" / STATUS_FILE
        before = status.stat().st_ino
        assert (check_again(), status.stat().st_ino) == (("served", ""), before)
        device.load(home / "old.pem")
        assert check_again() == ("stale", "probe")
        device.load(harness.live / "combined.pem")
        assert check_again() == ("served", "")
        device.stop()
        assert check_again() == ("installed", "probe")
        assert (harness.report.verdict, harness.report.is_down) == ("waiting", True)
    assert harness.sign_count == 2


@pytest.mark.parametrize("is_approved", [True, False])
def test_names_are_requested_across_restarts_until_decided_and_never_block_a_renewal(
    clock, harness, is_approved
):
    harness.add()
    sign, refusal, asked = harness.sign_service_csr, ApprovalPendingError("waiting"), []

    def sign_if_granted(label, body):
        asked.append(body.names)
        if body.names and refusal:
            raise refusal
        return sign(label, body)

    harness.sign_service_csr, names = sign_if_granted, ("docs.home.internal",)
    assert harness.add(names=names) != ""
    clock.advance(21 * DAY_S * 1000)
    harness.renew_due_and_get_error(new_process=True)
    assert (harness.sign_count, read_status(harness.directory, "wiki").awaits_approval) == (2, True)

    refusal = None if is_approved else ApprovalDeniedError("denied")
    harness.names = names if is_approved else harness.names
    clock.advance(2_000)
    assert (harness.renew_due_and_get_error() == "") == is_approved
    asked.clear()
    clock.advance(21 * DAY_S * 1000)
    assert (harness.renew_due_and_get_error(new_process=True), asked) == ("", [()])


@pytest.mark.parametrize("is_approved", [True, False])
def test_client_waits_for_the_approval_of_its_default_name(clock, harness, is_approved):
    sign = harness.sign_service_csr
    harness.sign_service_csr = Mock(side_effect=ApprovalPendingError("waiting"))
    harness.add(use="client")
    assert read_status(harness.directory, "wiki").awaits_approval
    harness.renew_due_and_get_error(new_process=True)
    assert read_status(harness.directory, "wiki").awaits_approval

    denial = Mock(side_effect=ApprovalDeniedError("denied"))
    harness.sign_service_csr = sign if is_approved else denial
    clock.advance(2_000)
    assert (harness.renew_due_and_get_error() == "") == is_approved
    status = read_status(harness.directory, "wiki")
    assert (status.awaits_approval, status.is_withdrawn) == (False, not is_approved)


def test_missing_root_helper_is_a_failed_copy(harness, home):
    harness.add(place=str(home), helper=str(home / "gone.sock"))
    assert (harness.report.state, harness.report.step) == ("failed", "copy")


def test_stopped_root_helper_is_reported_before_it_is_needed(clock, harness, home, monkeypatch):
    monkeypatch.setattr(helper_client, "send", Mock(return_value=DeployResult()))
    (socket := home / "deploy.sock").touch()
    harness.add(place=str(home / "copies"), helper=str(socket))
    socket.unlink()
    clock.advance(120_000)
    assert "enable --now deploy.socket" in harness.renew_due_and_get_error()
    assert harness.report.step == "copy"
    socket.touch()
    clock.advance(120_000)
    assert harness.renew_due_and_get_error() == ""


def test_removed_service_is_no_longer_reported(harness):
    harness.add()
    assert len(harness.services.list_reports()) == 1
    (harness.directory / "wiki.json").unlink()
    assert harness.services.list_reports() == ()


def test_renewal_follows_a_changed_policy(clock, harness):
    harness.add()
    for renew_at, days, count in ((0.9, 25, 1), (0.5, 0, 2), (0.5, 14, 2), (0.5, 1, 3)):
        harness.renew_at = renew_at
        clock.advance((days * DAY_S + 30) * 1000)
        assert (harness.renew_due_and_get_error(), harness.sign_count) == ("", count)


def test_failure_is_reported_while_the_disk_is_full_and_saved_later(clock, harness, monkeypatch):
    harness.add()
    harness.refuses = True
    clock.advance(21 * DAY_S * 1000)
    with monkeypatch.context() as patch:
        patch.setattr(reports, "save", Mock(side_effect=OSError(errno.ENOSPC, "full")))
        harness.renew_due_and_get_error()
        assert harness.report.step == "issue"
    clock.advance(40_000)
    assert harness.renew_due_and_get_error() == harness.report.detail != ""


@pytest.mark.long
@pytest.mark.parametrize("name", ["fullchain.pem", "keystore.p12"])
@pytest.mark.parametrize("is_hidden", [False, True])
def test_copy_that_was_overwritten_in_place_is_restored(
    clock, harness, home, monkeypatch, name, is_hidden
):
    tls, stat = home / "tls", os.stat

    def stat_from_outside(path, **options):
        if is_hidden and str(path).startswith(f"{tls}/"):
            raise PermissionError
        return stat(path, **options)

    monkeypatch.setattr(os, "stat", stat_from_outside)
    harness.add(place=str(tls), created=str(tls), pkcs12=True, command=log_events(home))
    old = (tls / name).read_bytes()
    clock.advance(21 * DAY_S * 1000)
    harness.renew_due_and_get_error()
    (tls / name).write_bytes(old)
    for _ in range(2):
        clock.advance(900_000 if is_hidden else 40_000)
        assert (harness.renew_due_and_get_error(), len(read_events(home))) == ("", 3)
    assert (tls / name).read_bytes() != old


def test_copy_that_the_services_command_edits_is_left_alone(clock, harness, home):
    tls = home / "tls"
    command = log_events(home, f"echo dhparam >>{tls}/combined.pem")
    harness.add(place=str(tls), created=str(tls), command=command)
    (tls / "combined.pem").touch()
    clock.advance(900_000)
    assert (harness.renew_due_and_get_error(new_process=True), len(read_events(home))) == ("", 1)


def test_failed_renewal_is_stated_although_the_last_deployment_worked(clock, harness):
    harness.add()
    assert harness.report.verdict == "installed"
    harness.refuses = True
    clock.advance(21 * DAY_S * 1000)
    harness.renew_due_and_get_error()
    report = harness.report
    assert (report.state, judge_report(replace(report, detail=""))) == ("installed", "failed")
    assert judge_report(replace(report, verdict=None)) == "failed"  # as an older node reads it


@pytest.mark.parametrize("is_new", [True, False])
def test_report_says_how_to_approve_a_pending_request(harness, is_new):
    if not is_new:
        harness.add()
    hint, sign = "on the CA: certmesh approval approve 4c11", harness.sign_service_csr

    def sign_without_names(label, body):
        if body.names:
            raise ApprovalPendingError("it needs approval", hint=hint)
        return sign(label, body)

    harness.sign_service_csr = sign_without_names
    harness.add(names=("docs.home.internal",))
    report = harness.report
    assert (report.detail, report.approval_hint) == (f"it needs approval ({hint})", hint)
    assert report.parts == DetailParts("it needs approval", hint)
