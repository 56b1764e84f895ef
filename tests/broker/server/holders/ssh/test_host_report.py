"""What a host reports about its revocation lists when it cannot maintain them."""

from pathlib import Path
from unittest.mock import Mock

import pytest

from broker.common.errors import MeshError, NotFoundError, StorageError
from broker.common.host import openssh
from broker.common.host.openssh import SSHSetup
from broker.wire.people.ssh_trust import SSHAnchors, SSHHostReport
from workers.renewal import ssh_host


@pytest.mark.parametrize("error", [StorageError("read-only"), NotFoundError("no setup")])
def test_host_that_cannot_write_its_lists_stops_claiming_to_enforce_them(
    monkeypatch: pytest.MonkeyPatch, error: MeshError
) -> None:
    setup = SSHSetup("", "", None, {"deploy": ("admins",)}, SSHAnchors())
    monkeypatch.setattr(openssh, "require_ssh_setup_for_node", Mock(return_value=setup))
    monkeypatch.setattr(openssh, "save_ssh_status", Mock())
    monkeypatch.setattr(ssh_host, "update_krls", Mock(side_effect=error))
    maintainer = ssh_host.SSHHostMaintainer(Mock(), Mock())
    maintainer.report = SSHHostReport("served", krl_term=1, krl_sequence=9, uses_user_krl="yes")
    maintainer.maintain("01")
    report = maintainer.report
    assert (report.state, report.uses_user_krl, report.accepts_users) == ("failed", "unknown", True)
    assert (report.krl_term, report.krl_sequence, report.verdict) == (0, 0, "failed")


@pytest.mark.parametrize("is_complete", [True, False])
def test_drop_ins_that_only_root_can_see_count_once_the_setup_is_complete(monkeypatch, is_complete):
    setup = Mock(is_complete=is_complete)
    with monkeypatch.context() as patch:
        patch.setattr(Path, "stat", Mock(side_effect=PermissionError()))
        is_current = ssh_host._is_up_to_date(setup, setup.anchors)
    assert is_current == is_complete
