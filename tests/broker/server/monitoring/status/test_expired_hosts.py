"""What the status says about expired hosts."""

from pathlib import Path

from broker.wire.authority.policy import PolicyPatch
from broker.wire.ids import Service
from broker.wire.monitoring.problems import HealthProblem
from broker.wire.node import GetStatus, StatusView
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
            return " ".join(text for text in view.warnings if "expired_grace=" in text)

        assert expired_grace_warning() == ""
        advance_days_and_send_heartbeats(mesh, 32)
        assert "2 hosts have expired" in expired_grace_warning()
        assert "certmesh ca policy set expired_grace=365d" in expired_grace_warning()
        set_policy(mesh, PolicyPatch(expired_grace_s=3 * 86_400))
        assert expired_grace_warning() == ""


def list_problems_about(mesh: InProcessMesh, host: str) -> list[HealthProblem]:
    problems = mesh["atlas"].ask(Service.CONSOLE, GetStatus(), StatusView).problems
    return [p for p in problems if p.subject == host and p.code.startswith("member.")]


def test_absent_host_is_a_problem_only_if_it_cannot_renew(home: Path) -> None:
    with install_fake_clock() as clock:
        mesh = InProcessMesh.open(home, clock, "cedar", policy={"expired_grace": "365d"})
        mesh.run(2_000)
        mesh["cedar"].down = True
        for days in (25, 20):
            advance_days_and_send_heartbeats(mesh, days)
            assert not list_problems_about(mesh, "cedar")
        set_policy(mesh, PolicyPatch(expired_grace_s=0))
        (problem,) = list_problems_about(mesh, "cedar")
        assert problem.remedy == "certmesh ca policy set expired_grace=365d"
        set_policy(mesh, PolicyPatch(expired_grace_s=365 * 86_400))
        advance_days_and_send_heartbeats(mesh, 360)
        (problem,) = list_problems_about(mesh, "cedar")
        assert "--rejoin" in problem.remedy
