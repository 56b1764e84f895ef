"""A rollover can widen the CA's name constraints."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from broker.common.errors import PolicyRefusedError
from broker.wire.authority.policy import GetPolicy, PolicyPatch, PolicyView, SetPolicy
from broker.wire.ids import Service
from tests.support.mesh.in_process_mesh import install_fake_clock
from tests.support.mesh.rollover_mesh import RolloverMesh


@pytest.fixture
def mesh(home: Path) -> Iterator[RolloverMesh]:
    """Primary atlas and a member."""
    with install_fake_clock() as clock:
        yield RolloverMesh.begin(home, clock, "pi")


def add_domain_and_network_to_policy(mesh: RolloverMesh) -> PolicyView:
    """Add one domain and one network to the policy."""
    console = mesh.primary()
    now = console.ask(Service.CONSOLE, GetPolicy(), PolicyView).policy
    patch = PolicyPatch(
        names=(*now.names, "*.example.org"), networks=(*now.networks, "203.0.113.0/24")
    )
    return console.ask(Service.CONSOLE, SetPolicy(patch, "ann"), PolicyView)


def test_policy_is_widened_by_the_switch_to_ca_with_wider_constraints(
    mesh: RolloverMesh,
) -> None:
    with pytest.raises(PolicyRefusedError, match="name constraints") as refused:
        add_domain_and_network_to_policy(mesh)
    assert "ca reissue --domain example.org --network 203.0.113.0/24" in refused.value.hint
    mesh.start(names=("*.example.org",), networks=("203.0.113.0/24",))
    with pytest.raises(PolicyRefusedError, match="name constraints"):
        add_domain_and_network_to_policy(mesh)
    mesh.run(120_000, until=lambda: mesh.status().trusting == mesh.status().members)
    mesh.finish()
    mesh.run(120_000, until=lambda: mesh.status().phase != "trusting")
    view = mesh.primary().ask(Service.CONSOLE, GetPolicy(), PolicyView)
    assert "*.example.org" in view.policy.names
    assert "203.0.113.0/24" in view.permitted_networks


def test_rollover_start_rejects_malformed_name_or_network(
    mesh: RolloverMesh,
) -> None:
    with pytest.raises(PolicyRefusedError, match="not a valid IP network"):
        mesh.start(networks=("203.0.113.7/24",))
    with pytest.raises(PolicyRefusedError, match="not a valid domain"):
        mesh.start(names=("*.-x-",))
    assert mesh.status().phase == "none"
