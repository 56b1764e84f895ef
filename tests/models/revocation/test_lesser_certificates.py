"""A lesser token's certificate opens no site until it is confirmed, even if its record is lost."""

import pytest

from broker.wire.base import Reply
from broker.wire.ids import Service
from broker.wire.people.access import SetOwner
from tests.support.mesh.backup_helpers import take_backup
from tests.support.mesh.in_process_mesh import install_fake_clock
from tests.support.mesh.site_check import SiteCheck, sign
from tests.support.mesh.site_lists import add_site, allow
from tests.support.revocation.cluster import Cluster, shortened_limits

pytestmark = pytest.mark.long
LESSER = {"operator": "token:ci", "own_guests_only": True}
REFUSED = "(not-permitted)"


@pytest.fixture
def cluster(home):
    with install_fake_clock() as clock, shortened_limits():
        yield Cluster.create(home, clock, standby=False)


def confirm(cluster):
    cluster.primary().ask(Service.CONSOLE, SetOwner(None, "ipad", "anna", "ann"), Reply)


@pytest.mark.parametrize("entry", ["anna", "device:ipad"])
@pytest.mark.parametrize("loss", ["rollback", "restore"])
def test_lost_renewal_by_a_lesser_token_opens_no_site(cluster, loss, entry):
    confirmed = sign(cluster["atlas"], "ipad", "anna", **LESSER)
    confirm(cluster)
    add_site(cluster, "cedar", "photos")
    cluster.settle()
    roll_back = cluster.take_snapshot("atlas")
    backup = take_backup(cluster["atlas"].broker)
    lost = sign(cluster["atlas"], "ipad", **LESSER)
    cluster.settle()
    if loss == "rollback":
        roll_back()
    else:
        cluster.restore("atlas", backup)
    cluster.settle()
    allow(cluster.primary(), entry, "photos")
    confirm(cluster)  # covers only what the CA knows
    renewed = sign(cluster.primary(), "ipad")
    cluster.settle()
    check = SiteCheck(cluster["cedar"])
    verdicts = [check.judge(leaf, "photos") for leaf in (confirmed, lost, renewed)]
    assert verdicts == [entry, REFUSED, entry]


def test_confirmation_admits_the_certificates_of_a_lesser_token(cluster):
    leaves = [sign(cluster["atlas"], "ipad", "anna", **LESSER) for _ in range(2)]
    add_site(cluster, "atlas", "photos", "anna")
    check = SiteCheck(cluster["atlas"])
    assert [check.judge(leaf, "photos") for leaf in leaves] == [REFUSED, REFUSED]
    confirm(cluster)
    assert [check.judge(leaf, "photos") for leaf in leaves] == ["anna", "anna"]
