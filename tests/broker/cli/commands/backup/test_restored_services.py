"""The operator is told, before and after a restore, that it revokes the host's own services."""

import pytest
from msgspec.structs import replace

from broker.common.clock import wall_clock_s
from broker.common.runtime.exit_codes import Exit
from broker.wire.base import Ack
from broker.wire.certificates.deployments import DeploymentReport
from broker.wire.certificates.guests import AuthorizeServiceCertificate, GuestView
from broker.wire.cluster.failover import (
    CloseMergeConflictReview,
    ListMergeConflictReviews,
    MergeConflictListView,
)
from broker.wire.hosts.renewal import ReportOwnCertificate
from broker.wire.hosts.replacement import ServiceSetup
from broker.wire.ids import Service
from broker.wire.monitoring.problems import ProblemCode
from broker.wire.node import GetStatus, StatusView
from tests.support.mesh.backup_helpers import (
    restore_node_from_backup,
    run_until_restored_node_is_primary,
    take_backup,
)

pytestmark = pytest.mark.long
WEB = DeploymentReport("web", "installed", serial="ab", setup=ServiceSetup(units=("nginx",)))
COMMANDS = (
    "sudo certmesh cert grant web@atlas --name wiki.home.arpa",
    "sudo certmesh cert add web --reload nginx",
)


def grant_web(node) -> None:
    request = AuthorizeServiceCertificate("web", ("wiki.home.arpa",), None, "atlas", "ann")
    node.ask(Service.CONSOLE, request, GuestView)


def report(node, *services: DeploymentReport) -> None:
    own = (node.peer.serial, wall_clock_s(), node.peer.not_after, "installed", "")
    node.ask(Service.RENEWAL, ReportOwnCertificate(True, *own, deployments=services), Ack)


@pytest.fixture
def web_mesh(make_mesh):
    mesh = make_mesh("cedar")
    grant_web(mesh["atlas"])
    report(mesh["atlas"], WEB)
    mesh.run(70_000)
    return mesh


def test_restore_warns_first_and_prints_the_commands(web_mesh, certmesh, home):
    broker, kit = web_mesh["atlas"].broker, home / "kit.txt"
    kit.write_text(broker.creation.recovery)
    kit.chmod(0o600)
    file = take_backup(broker)
    args = ("--home", str(home / "new"), "backup", "restore", str(file), "--kit-file", str(kit))
    assert "again: web" in certmesh(*args, "--dry-run").err
    done = certmesh(*args, "--listen", "127.0.0.1", "--yes")
    assert done.status == Exit.OK, done
    assert all(
        command.replace("sudo certmesh", f"--home {home}/new") in done.out for command in COMMANDS
    ), done


@pytest.mark.parametrize("ending", ["deployed", "acknowledged"])
def test_status_reports_a_revoked_service_until_it_is_dealt_with(web_mesh, ending):
    def list_codes():
        web_mesh.run(6_000)
        return [one.code for one in atlas.ask(Service.CONSOLE, GetStatus(), StatusView).problems]

    lost = web_mesh["atlas"].broker
    atlas = restore_node_from_backup(web_mesh, take_backup(lost), lost.creation.recovery)
    report(atlas)  # the new home directory has no services
    run_until_restored_node_is_primary(web_mesh, atlas)
    web_mesh._issue_first_primary_certificate(atlas)
    atlas.restart()
    assert ProblemCode.RESTORE_SERVICES_REVOKED in list_codes()
    assert ProblemCode.REVIEW_MERGE_CONFLICT not in list_codes()
    (item,) = atlas.ask(Service.CONSOLE, ListMergeConflictReviews(), MergeConflictListView).reviews
    assert item.todo == COMMANDS
    if ending == "deployed":
        grant_web(atlas)
        report(atlas, replace(WEB, serial=""))
        assert ProblemCode.RESTORE_SERVICES_REVOKED in list_codes()
        report(atlas, replace(WEB, serial="cd"))
    else:
        atlas.ask(Service.CONSOLE, CloseMergeConflictReview(item.review_id, "ann"), Ack)
    assert ProblemCode.RESTORE_SERVICES_REVOKED not in list_codes()
