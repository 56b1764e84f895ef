"""The compliance report, with in-process brokers."""

import pytest

from broker.common.errors import NotPrimaryError
from broker.wire.cluster.audit import ComplianceView, GetComplianceReport
from broker.wire.ids import Service
from tests.support.mesh.deferred_replies import wait_for_deferred_reply
from tests.support.mesh.failover_helpers import MakeMesh
from tests.support.mesh.in_process_mesh import InProcessMesh


def get_compliance_rule_states(mesh: InProcessMesh, host: str) -> dict[str, str]:
    """Return the state of each compliance rule in the report of node `host`."""
    view = wait_for_deferred_reply(mesh[host].broker, GetComplianceReport(), ComplianceView)
    assert view.mesh_name == "home"
    return {line.rule: line.state for line in view.lines}


def test_healthy_mesh_passes_compliance_rules_on_primary(mesh: InProcessMesh) -> None:
    mesh.run(3_000)
    rule_states = get_compliance_rule_states(mesh, "atlas")
    assert (rule_states["standby"], rule_states["witnesses"], rule_states["audit"]) == (
        "ok",
        "ok",
        "ok",
    )
    assert (rule_states["certificates"], rule_states["policy"]) == ("ok", "ok")
    assert (rule_states["ca-at-rest"], rule_states["unlock"]) == ("ok", "ok")


def test_standby_warns_that_it_cannot_check_the_audit_witnesses_compliance_rule(
    mesh: InProcessMesh,
) -> None:
    mesh.run(3_000)
    rule_states = get_compliance_rule_states(mesh, "birch")
    assert rule_states["audit"] == "ok"
    assert rule_states["witnesses"] == "warn"


def test_single_node_mesh_fails_compliance_rules_for_standby_witnesses_and_backup(
    make_mesh: MakeMesh,
) -> None:
    mesh = make_mesh()
    rule_states = get_compliance_rule_states(mesh, "atlas")
    assert (rule_states["standby"], rule_states["witnesses"], rule_states["backup"]) == (
        "fail",
        "fail",
        "fail",
    )


def test_compliance_request_to_member_raises_not_primary(make_mesh: MakeMesh) -> None:
    mesh = make_mesh("birch")
    with pytest.raises(NotPrimaryError):
        mesh["birch"].ask(Service.CONSOLE, GetComplianceReport(), ComplianceView)
