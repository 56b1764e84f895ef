"""The status warning shown when several hosts have expired."""

from pathlib import Path

from broker.wire.ids import Service
from broker.wire.node import GetStatus, StatusView
from broker.wire.policy import PolicyPatch
from tests.support.mesh.in_process_mesh import InProcessMesh, install_fake_clock
from tests.support.mesh.served_certificate_helpers import (
    advance_days_and_send_heartbeats,
    set_policy,
)


def test_status_suggests_the_expired_grace_setting_when_several_hosts_have_expired(
    home: Path,
) -> None:
    with install_fake_clock() as clock:
        mesh = InProcessMesh.open(home, clock, "cedar", "dill")
        mesh.run(2_000)
        for host in ("cedar", "dill"):
            mesh[host].down = True

        def expired_grace_warning() -> str:
            view = mesh["atlas"].ask(Service.CONSOLE, GetStatus(), StatusView)
            return next((text for text in view.warnings if "expired_grace=" in text), "")

        assert expired_grace_warning() == ""
        advance_days_and_send_heartbeats(mesh, 32)
        assert "2 hosts have expired" in expired_grace_warning()
        assert "certmesh ca policy set expired_grace=3d" in expired_grace_warning()
        set_policy(mesh, PolicyPatch(expired_grace_s=3 * 86_400))
        assert expired_grace_warning() == ""
