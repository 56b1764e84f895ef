"""Sign-in on a mesh of two real nodes. Cedar runs no node: it is the laptop and the provider."""

import pytest

from broker.wire.people.login import PeopleView, RoleAccess
from tests.support.lab.mesh import READY_S
from tests.support.login.helpers import ALICE
from tests.support.login.programs import Laptop, open_laptop, run_provider
from tests.support.polling import eventually
from tests.system.ssh.lab import certify_provider, open_ssh_lab

pytestmark = [pytest.mark.mesh, pytest.mark.timeout(600)]

PROVIDER = "cedar.lab.internal"
SUITE = "bookworm"
"""The unpacked ssh-agent of a newer release would need a newer C library than Debian 12 has."""


def wait_until_ca_answers(laptop: Laptop, *options: str) -> None:
    eventually(lambda: not laptop.try_step("ca", "health", *options).returncode, within_s=READY_S)


def test_person_signs_in_through_either_node_and_after_the_primary_loses_power() -> None:
    with open_ssh_lab(SUITE, joining=("birch",)) as net:
        atlas, birch, cedar = net.lab.hosts
        certify_provider(net, PROVIDER)
        with (
            run_provider(f"https://{PROVIDER}:8443", net.keys, cedar.background),
            open_laptop(net.keys / "laptop", cedar.background) as laptop,
        ):
            options = ("--issuer", f"https://{PROVIDER}:8443", "--client-id", "certmesh")
            enabled = atlas.certmesh("login", "enable", *options, "--role", "ops=admins")
            records = (
                f"echo {host.address} ca.lab.internal >>/etc/hosts" for host in (atlas, birch)
            )
            net.sh("cedar", "; ".join(records))
            laptop.set_up(enabled["setup"]["laptop_commands"])
            assert laptop.ssh("root@atlas").returncode == 0
            everywhere = RoleAccess("admins", "root", ("atlas", "birch"), 2)
            eventually(lambda: everywhere in birch.ask("/v1/people", PeopleView).access, READY_S)

            standby = ("--ca-url", "https://birch.lab.internal:7646")
            wait_until_ca_answers(laptop, *standby)
            laptop.sign_in(*standby)
            replicated = atlas.node().sequence
            eventually(lambda: birch.node().sequence >= replicated, READY_S)

            atlas.power_off()
            eventually(lambda: birch.node().role == "primary", within_s=READY_S)
            # step times out on atlas's address until the ARP entry expires, after a random time.
            net.sh("cedar", f"ip neigh flush to {atlas.address}")
            wait_until_ca_answers(laptop)
            laptop.sign_in()
            assert laptop.ssh("root@birch").returncode == 0
            assert birch.ask("/v1/people", PeopleView).unreported == ("atlas",)

            assert birch.certmesh("login", "block", ALICE, "--yes")["hosts"]["enforced_by"] == 1
            assert "Permission denied" in laptop.ssh("root@birch").stdout
            assert "is blocked" in laptop.read_refusal("ssh", "login", "--force", *standby)
