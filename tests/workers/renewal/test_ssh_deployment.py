"""The SSH host certificate is rolled back only if its reload has broken sshd."""

from unittest.mock import MagicMock, Mock

import pytest

from broker.common.clock import wall_clock_s
from broker.common.host import openssh
from broker.common.units import DAY_S
from workers.renewal import ssh_host
from workers.renewal.deployment import ssh_target
from workers.renewal.ssh_host import SSHHostMaintainer


@pytest.mark.parametrize(
    ("after_reload", "expected"),
    [("0b", ("served", "0b")), ("0a", ("stale", "0b")), ("", ("failed", "0a"))],
)
def test_state_and_installed_certificate(home, monkeypatch, after_reload, expected):
    sshd, file = Mock(), home / "certificate"
    sshd.serves = lambda _, text: text == (after_reload if sshd.reload.called else "0a")
    sshd.wait_for = lambda endpoints, probe, _: [one for one in endpoints if not probe(one)]
    file.write_text("0b")
    monkeypatch.setattr(openssh, "HOST_CERTIFICATE", file)
    monkeypatch.setattr(ssh_target, "sshd", sshd)
    monkeypatch.setattr(ssh_target, "sshd_usage", Mock(list_unloaded_changes=lambda *_: []))
    monkeypatch.setattr(ssh_target, "_read_serial", str)
    maintainer = SSHHostMaintainer(Mock(), Mock())
    maintainer._sshd, maintainer._find_sshd = Mock(sockets=()), Mock()
    health = maintainer._deploy(Mock(), "0b", "0a")
    assert (health.state, file.read_text().strip()) == expected


@pytest.mark.parametrize(("is_broken", "installed", "reloads"), [(False, "0b", 3), (True, "0a", 6)])
@pytest.mark.parametrize("ending", ["enable", "expiry"])
def test_futile_reloads_pause(home, monkeypatch, is_broken, installed, reloads, ending):
    sshd, file, expiry = Mock(), home / "certificate", wall_clock_s() + 10 * DAY_S
    sshd.serves = lambda _, text: text == "0a" and not (is_broken and sshd.reload.call_count % 2)
    file.write_text("0a")
    monkeypatch.setattr(openssh, "HOST_CERTIFICATE", file)
    monkeypatch.setattr(openssh, "SERVER_DROP_IN", file)
    monkeypatch.setattr(ssh_target, "sshd", sshd)
    monkeypatch.setattr(ssh_target, "sshd_usage", Mock(list_unloaded_changes=lambda *_: []))
    monkeypatch.setattr(ssh_target, "_read_serial", str)
    parsed = {
        s: Mock(serial=s, key_hash="", not_after=expiry * n) for s, n in (("0a", 1), ("0b", 2))
    }
    monkeypatch.setattr(ssh_host, "parse_certificate", parsed.get)
    monkeypatch.setattr(ssh_host, "parse_public_key", lambda *_: Mock(key_hash=""))
    maintainer = SSHHostMaintainer(Mock(), lambda _: Mock(certificate="0b"))
    maintainer._sshd, maintainer._find_sshd = Mock(sockets=()), Mock()
    setup = Mock(server=Mock(host_key=file))
    for _ in range(6):
        maintainer._check(setup, MagicMock())
    report = maintainer._result
    assert report.hint == openssh.ENABLE_HINT.text
    assert report.hint not in report.fault
    assert (file.read_text().strip(), sshd.reload.call_count) == (installed, reloads)
    if ending == "enable":
        setup.run_id = "again"
    else:
        monkeypatch.setattr(ssh_host, "wall_clock_s", lambda: expiry - DAY_S)
    maintainer._check(setup, MagicMock())
    assert sshd.reload.call_count > reloads
