"""No command adds a value that voids the CA's limits, and a mesh that has one keeps working."""

import shlex
from collections.abc import Iterator

import pytest

from broker.common import public_ranges
from broker.common.runtime.exit_codes import Exit
from broker.wire.authority.policy import GetPolicy, PolicyView
from broker.wire.ids import Service
from tests.support.cli.real_console import running_console
from tests.support.mesh.backup_helpers import (
    restore_node_from_backup,
    run_until_restored_node_is_primary,
    take_backup,
)
from tests.support.mesh.ca_lifetime_helpers import issue_server_certificate, reissue_intermediate
from tests.support.mesh.in_process_broker import PASSPHRASE
from tests.support.mesh.in_process_mesh import install_fake_clock
from tests.support.mesh.rebuilt_mesh import list_problems
from tests.support.mesh.rollover_mesh import RolloverMesh
from tests.support.mesh.rollover_steps import run_full_rollover

pytestmark = pytest.mark.long

CODE = "policy.too_wide"
WIDE = {"names": ["*.internal", "*.local", "*.dev"], "networks": ["10.0.0.0/8", "0.0.0.0/0"]}


@pytest.fixture
def wide_mesh(home, monkeypatch) -> Iterator[RolloverMesh]:
    """A mesh that was created when such values were still accepted."""
    with install_fake_clock() as clock:
        with monkeypatch.context() as patch:
            patch.setattr(public_ranges, "require_limited", lambda *_: None)
            mesh = RolloverMesh.begin(home, clock, "nas", policy=WIDE)
        yield mesh


@pytest.fixture
def real_mesh(wide_mesh) -> Iterator[RolloverMesh]:
    with running_console(wide_mesh["atlas"].broker, lambda: wide_mesh.run(wide_mesh.step_ms)):
        yield wide_mesh


@pytest.mark.parametrize(
    "line",
    [
        "ca reissue --domain co.uk --passphrase-file -",
        "ca reissue --network ::/0 --passphrase-file -",
        "ca rollover start --domain co.uk --passphrase-file -",
        "ca rollover start --network 2000::/3 --passphrase-file -",
        "ca policy set names=internal,local,pages.dev",
        "ca policy set networks=10.0.0.0/8,128.0.0.0/1",
        "ca policy set host_domain=dev",
        "host names nas --below pages.dev",
        "invite create oak --below pages.dev",
        "device invite printer --below pages.dev",
        "device names web --below pages.dev",
    ],
)
def test_command_refuses_a_new_voiding_value(real_mesh, certmesh, line: str) -> None:
    issue_server_certificate(real_mesh["atlas"], "web", "web.internal")
    before = certmesh("ca", "policy", "show", "--json").body["policy"]

    result = certmesh(*line.split(), "--yes", typed=PASSPHRASE)

    assert result.status == Exit.REFUSED, result.err
    assert "could impersonate" in " ".join(result.err.split())
    assert certmesh("ca", "policy", "show", "--json").body["policy"] == before
    assert real_mesh.status().phase == "none"


def test_one_problem_lasts_until_its_advice_is_followed(real_mesh, certmesh) -> None:
    atlas = real_mesh["atlas"]
    (problem,) = list_problems(atlas, CODE)
    assert certmesh("ca", "policy", "set", "leaf_lifetime=40d").status == Exit.OK

    cure = certmesh(*shlex.split(problem.action.command)[1:])

    assert cure.status == Exit.OK, cure.err
    assert list_problems(atlas, CODE) == []
    narrowed = reissue_intermediate(atlas, narrow=True)
    assert "*.dev" not in narrowed.permitted_names
    assert "192.168.0.0/16" in narrowed.permitted_networks
    assert "0.0.0.0/0" not in narrowed.permitted_networks


def test_advice_also_ends_a_public_suffix_as_host_domain(real_mesh, certmesh, monkeypatch) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(public_ranges, "require_limited", lambda *_: None)
        assert certmesh("ca", "policy", "set", "host_domain=dev").status == Exit.OK
    for _ in range(2):
        (problem,) = list_problems(real_mesh["atlas"], CODE)
        assert certmesh(*shlex.split(problem.action.command)[1:]).status == Exit.OK
    assert list_problems(real_mesh["atlas"], CODE) == []
    assert "dev" not in certmesh("ca", "policy", "show", "--json").body["policy"]["names"][-1]


def test_mesh_with_voiding_values_still_reissues_rolls_over_and_restores(wide_mesh) -> None:
    broker = wide_mesh["atlas"].broker
    reissue_intermediate(wide_mesh["atlas"], domains=("lan", "dev"))
    run_full_rollover(wide_mesh)
    atlas = restore_node_from_backup(wide_mesh, take_backup(broker), broker.creation.recovery)
    run_until_restored_node_is_primary(wide_mesh, atlas)

    issue_server_certificate(atlas, "web", "web.example.dev", "203.0.113.7")
    assert "*.dev" in atlas.ask(Service.CONSOLE, GetPolicy(), PolicyView).policy.names
    assert len(list_problems(atlas, CODE)) == 1
