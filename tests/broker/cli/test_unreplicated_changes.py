"""Any command warns of a change that no standby has stored, and of nothing else."""

import pytest

pytestmark = pytest.mark.long


def warns(certmesh, command: str) -> bool:
    result = certmesh(*command.split(), "--json")
    assert result.status == 0, result
    return "change.unreplicated" in {one["code"] for one in result.body.get("problems", ())}


def test_only_real_changes_warn_and_only_while_the_standby_is_away(real_mesh, certmesh):
    assert not warns(certmesh, "token create alone")
    assert not warns(certmesh, "standby nominate nas --yes")
    assert not warns(certmesh, "token create replicated")
    real_mesh.join("witness", 9)
    real_mesh.run(2_000)
    real_mesh.partition("atlas", "nas")
    policy = "ca policy set expired_grace=200d --yes"
    assert warns(certmesh, "token create ci")
    assert warns(certmesh, "invite create pi")
    assert not warns(certmesh, f"{policy} --dry-run")
    assert warns(certmesh, policy)
    assert not warns(certmesh, policy)
    assert not warns(certmesh, "token list")
    assert certmesh("token", "create", "text").err.count("warning:") == 1
