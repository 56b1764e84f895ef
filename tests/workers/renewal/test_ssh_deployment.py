"""The SSH host certificate is rolled back only if its reload has broken sshd."""

from unittest.mock import Mock

import pytest

from broker.host import openssh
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
