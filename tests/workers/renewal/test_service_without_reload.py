"""A server that reads its files only when somebody restarts it gets to keep a renewal."""

import pytest

from tests.support.mesh.in_process_mesh import install_fake_clock
from tests.support.tls_devices import TLSDevice
from tests.support.workers.service_cert_harness import DAY_S, ServiceCertHarness, log_events


@pytest.fixture
def clock():
    with install_fake_clock() as clock:
        yield clock


@pytest.fixture
def harness(clock, paths, settings):  # noqa: ARG001 (the CA needs the fake time)
    return ServiceCertHarness(paths, settings)


@pytest.fixture
def server():
    with TLSDevice() as device:
        yield device


def wait(clock, harness, minutes, **options):
    for _ in range(minutes):
        clock.advance(60_000)
        harness.renew_due_and_get_error(**options)


def start(clock, harness, server, home, **options):
    """Serve a first certificate, and return the file that a restart reads."""
    place = home / "tls"
    harness.add(
        place=str(place),
        created=str(place),
        probes=(server.target,),
        probe_wait_ms=30_000,
        **options,
    )
    server.load(place / "combined.pem")
    wait(clock, harness, 2)
    assert harness.state == "served"
    return place / "combined.pem"


def renew(clock, harness):
    signed = harness.sign_count
    clock.advance(21 * DAY_S * 1000)
    wait(clock, harness, 2)
    assert harness.sign_count == signed + 1


@pytest.mark.parametrize("minutes", [0, 30], ids=["soon", "after all retries"])
@pytest.mark.parametrize("new_process", [False, True])
def test_restart_serves_the_new_certificate(clock, harness, server, home, minutes, new_process):
    file = start(clock, harness, server, home)
    first = harness.report
    content = file.read_bytes()
    renew(clock, harness)
    wait(clock, harness, minutes, new_process=new_process)
    assert file.read_bytes() != content
    report = harness.report
    assert (report.verdict, report.serial, report.not_after) == (
        "stale",
        first.serial,
        first.not_after,
    )
    assert (report.needs_restart, "restart" in report.remedy) == (True, True)
    assert "cert renew" not in report.detail

    server.load(file)
    wait(clock, harness, 2)
    assert (harness.report.verdict, harness.report.detail, harness.sign_count) == ("served", "", 2)
    assert harness.report.serial != first.serial


def test_advice_outlasts_the_expiry_and_another_renewal(clock, harness, server, home):
    file = start(clock, harness, server, home)
    renew(clock, harness)
    renew(clock, harness)
    assert harness.report.needs_restart
    server.load(file)
    wait(clock, harness, 2)
    assert harness.state == "served"


def test_reload_command_that_is_added_later_gets_the_new_files(clock, harness, server, home):
    file = start(clock, harness, server, home)
    renew(clock, harness)
    copy = log_events(home, f"cp {file} {home}/loaded")
    harness.add(place=str(file.parent), probes=(server.target,), probe_wait_ms=30_000, command=copy)
    server.load(home / "loaded")
    wait(clock, harness, 2)
    assert (harness.state, harness.sign_count) == ("served", 2)


@pytest.mark.parametrize("cause", ["command", "silence"])
def test_other_rollbacks_remain(clock, harness, server, home, cause):
    command = log_events(home) if cause == "command" else ()
    file = start(clock, harness, server, home, command=command)
    content = file.read_bytes()
    clock.advance(21 * DAY_S * 1000)
    harness.renew_due_and_get_error()
    if cause == "silence":
        server.stop()
    wait(clock, harness, 1)
    assert (file.read_bytes(), harness.report.needs_restart) == (content, False)
