"""A container's deployments across iterations, worker restarts, an upgrade and a full disk."""

import errno
import json
import subprocess
from ipaddress import ip_address
from unittest.mock import Mock

import msgspec
import pytest

from broker.cli.commands.cert.services import certs
from broker.cli.node.certificates import read_leaf_summary
from broker.common.deploy.messages import DeployResult
from broker.common.deploy.service import read_status
from broker.common.host import listeners
from broker.common.runtime.log_events import EventName
from tests.support.mesh.in_process_mesh import install_fake_clock
from tests.support.polling import eventually
from tests.support.workers.fake_sites import FakeSites
from tests.support.workers.service_cert_harness import DAY_S, ServiceCertHarness
from tests.support.workers.worker_loop_helpers import get_logged_event_fields
from workers.renewal import probe
from workers.renewal.deployment import state_file
from workers.renewal.outcomes import ServedCertificate
from workers.renewal.services.reloader import Reloader

OPTIONS = {
    "container": "app",
    "restart": True,
    "probes": ("tcp://127.0.0.1:8443",),
    "probe_wait_ms": 120_000,
}


class App(ServiceCertHarness):
    """Serves the live certificate, or else `serial`. It opens no socket."""

    serial, activity = None, "running"
    restarts = connections = inspections = pid = 0

    def fetch(self, *_, **__):
        self.connections += 1
        if self.serial is None:
            return ServedCertificate(read_leaf_summary(self.live / "cert.pem").serial)
        return ServedCertificate(self.serial)

    def send(self, request):
        self.restarts += request.reload
        self.inspections += request.observe
        return msgspec.convert({"activity": self.activity, "pid": self.pid}, DeployResult)

    def wait(self, seconds, step_s=5, **options):
        verdicts = []
        for _ in range(seconds // step_s):
            self.clock.advance(step_s * 1000)
            self.renew_due_and_get_error(**options)
            verdicts.append(self.report.verdict)
        return verdicts


@pytest.fixture
def app(paths, settings, monkeypatch):
    with install_fake_clock() as clock:
        app = App(paths, settings)
        app.clock = clock
        monkeypatch.setattr(probe, "fetch_served_certificate", app.fetch)
        monkeypatch.setattr(Reloader, "_send", app.send)
        monkeypatch.setattr(
            listeners,
            "list_addresses",
            lambda _: [] if app.serial == "" else [ip_address("127.0.0.1")],
        )
        app.add(**OPTIONS)
        assert set(app.wait(160, 40)) == {"served"}
        app.restarts = app.connections = app.inspections = 0
        yield app


@pytest.mark.long
@pytest.mark.parametrize("new_process", [False, True])
def test_wrong_certificate_causes_one_restart_and_no_recovery(app, new_process):
    app.serial = "ff"
    assert set(app.wait(1440, 40, new_process=new_process)) == {"stale"}
    assert app.restarts == 1
    app.add(**OPTIONS)
    assert (set(app.wait(400, 40)), app.restarts) == ({"stale"}, 2)
    app.serial = None
    assert app.wait(40)[-1] == "served"


@pytest.mark.parametrize("at_first", [None, ""])
@pytest.mark.parametrize(
    ("activity", "expected"),
    [("crashing", ("failed", "v0001", 2)), ("stopped", ("waiting", "v0002", 1))],
)
def test_late_crash_is_rolled_back_but_a_stop_is_not(app, at_first, activity, expected):
    app.serial = at_first
    app.add(renew=True, **OPTIONS)
    app.wait(90, 45, new_process=True)
    app.serial, app.activity = "", activity
    for seconds in (20, 900):
        assert (app.wait(seconds)[-1], app.live.readlink().name, app.restarts) == expected


@pytest.mark.parametrize("is_revoked", [False, True])
def test_paused_retries_resume_when_the_certificate_must_be_replaced(app, is_revoked):
    first = app.report
    app.serial = first.serial
    app.wait(21 * DAY_S, 21 * DAY_S)
    app.wait(200)
    app.serial = None
    assert (app.wait(7 * DAY_S, DAY_S)[-1], app.restarts) == ("stale", 2)
    if is_revoked:
        app.publish_crl(int(first.serial, 16))
    assert app.wait(*((5,) if is_revoked else (DAY_S, DAY_S))) == ["served"]
    assert app.report.not_after > first.not_after


def test_crash_loop_is_reported_but_not_restarted(app):
    app.serial, app.activity = "", "crashing"
    assert (set(app.wait(400, 40)), app.restarts) == ({"failed"}, 0)
    app.connections = 0
    app.wait(120)
    assert app.connections <= 3
    app.serial = None
    assert app.wait(40)[-1] == "failed"
    app.activity = "running"
    assert app.wait(40)[-1] == "served"


def test_long_interval_still_notices_a_stop(app):
    app.add(probe_interval_ms=3_600_000, **OPTIONS)
    app.wait(160)
    app.connections = app.inspections = 0
    app.wait(1200, 40)
    assert (app.connections, app.inspections) == (0, 0)
    app.serial, app.activity = "", "stopped"
    assert app.wait(55)[-1] == "waiting"


def test_deployment_that_release_0_4_0_began_is_rolled_back(app):
    app.serial = ""
    app.add(renew=True, **OPTIONS)
    file = app.live.parent / state_file.NAME
    record = json.loads(file.read_text())
    record |= {
        "at": record.pop("progress")["reloaded_at"],
        "is_probing": True,
        "roll_back_to": "v0001",
    }
    file.write_text(json.dumps(record))
    assert app.wait(120, 40, new_process=True) == ["installed", "installed", "stale"]
    assert (app.live.readlink().name, app.restarts) == ("v0001", 2)


@pytest.mark.parametrize("can_overwrite", [True, False])
def test_full_disk_does_not_freeze_the_verdict(app, monkeypatch, can_overwrite):
    full = Mock(side_effect=OSError(errno.ENOSPC, "full"))
    with monkeypatch.context() as patch:
        patch.setattr(state_file, "replace_file_without_fsync", full)
        if not can_overwrite:
            patch.setattr(state_file.StateFile, "_overwrite", full)
        app.serial = "ff"
        assert app.wait(40, 40) == ["stale"]
        assert app.state == ("stale" if can_overwrite else "served")
    app.wait(5)
    assert app.state == "stale"


def test_rollback_that_an_error_interrupts_is_resumed(app, monkeypatch):
    app.add(renew=True, **OPTIONS)
    app.serial, app.activity = "", "crashing"
    with monkeypatch.context() as patch:
        patch.setattr(Reloader, "copy_and_reload", Mock(side_effect=OSError(errno.EIO, "error")))
        app.wait(5)
    assert (set(app.wait(60)), app.restarts) == ({"failed"}, 2)


def test_stop_is_not_logged_as_a_failed_renewal_and_hides_none(app, caplog):
    app.serial, app.activity = "", "stopped"
    assert app.wait(60)[-1] == "waiting"
    assert not get_logged_event_fields(caplog, EventName.CERTIFICATE_RENEWAL_FAILED)
    app.refuses = True
    app.wait(21 * DAY_S, 21 * DAY_S)
    assert get_logged_event_fields(caplog, EventName.CERTIFICATE_RENEWAL_FAILED)


def test_silent_required_site_counts_as_down(app, paths, monkeypatch):
    FakeSites(monkeypatch).default, app.primary = "unreachable", Mock()
    paths.run.mkdir(exist_ok=True)
    app.add(require_crl_test=("8443",), **OPTIONS)
    eventually(app.renew_due_and_get_error, within_s=20)
    assert (app.report.verdict, app.report.is_down) == ("waiting", True)


def test_stop_is_noticed_without_a_local_listener(app, monkeypatch):
    monkeypatch.setattr(listeners, "list_addresses", lambda _: [])
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as process:
        app.pid = process.pid
        app.add(probe_interval_ms=3_600_000, **OPTIONS)
        app.wait(160)
        app.connections = app.inspections = 0
        app.wait(1200, 40)
        assert (app.connections, app.inspections) == (0, 0)
    app.serial, app.activity = "", "stopped"
    assert app.wait(55)[-1] == "waiting"


def roll_back_after_a_crash(app):
    app.add(renew=True, **OPTIONS)
    app.serial, app.activity = "", "crashing"
    app.wait(5)
    app.serial, app.activity = None, "running"


def test_outage_after_a_rollback_is_reported(app):
    roll_back_after_a_crash(app)
    assert set(app.wait(80)) == {"failed"}
    serving = app.report.detail
    app.serial, app.activity = "", "stopped"
    assert (set(app.wait(60)), app.restarts) == ({"failed"}, 2)
    assert app.report.detail != serving


def test_paused_retries_are_not_promised(app):
    roll_back_after_a_crash(app)
    error = certs.build_incomplete_error(Mock(), "failed", read_status(app.directory, "wiki"))
    assert "retrying" not in error.hint
    assert "logs app" in error.detail


def test_mistyped_port_causes_no_rollback(app):
    app.add(renew=True, **OPTIONS)
    app.serial = ""
    for _ in range(2):
        app.add(**OPTIONS | {"probes": ("tcp://127.0.0.1:8545",)})
    assert (app.wait(160)[-1], app.live.readlink().name) == ("waiting", "v0002")


def test_failed_renewal_does_not_hide_a_missed_revocation(app, monkeypatch):
    app.publish_crl()
    app.add(crl_reload=True, **OPTIONS)
    monkeypatch.setattr(Reloader, "_send", lambda *_: DeployResult("reload", "syntax error"))
    assert "CRL" not in app.add(crl_reload=True, renew=True, **OPTIONS)
    app.publish_crl(77)
    assert "CRL" in app.renew_due_and_get_error()


@pytest.mark.parametrize(("silent_s", "expected"), [(110, ("served", 1)), (150, ("stale", 2))])
def test_restart_just_before_the_deadline_gets_a_full_wait(app, silent_s, expected):
    app.add(renew=True, **OPTIONS)
    app.wait(110)
    app.serial = ""
    app.wait(silent_s)
    app.serial = None
    assert (app.wait(60)[-1], app.restarts) == expected
