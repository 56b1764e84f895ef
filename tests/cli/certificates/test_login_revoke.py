"""One command ends all of a person's access, and nobody else's."""

import pytest

from broker.runtime.exit_codes import Exit
from tests.support.login import helpers as login
from tests.support.mesh.ssh_helpers import make_ssh_public_key, sign_user
from tests.support.revocation.clients import issue

pytestmark = pytest.mark.long


@pytest.mark.parametrize("person", ["alice", login.ALICE])
def test_every_kind_of_access_ends(real_broker, certmesh, home, person):
    login.enable(real_broker)
    login.sign_in(real_broker, username="bob")  # a claim must not end the access of bob
    sign_user(real_broker, "alice-laptop", make_ssh_public_key())
    for label in ("phone-alice", "alice-smith", "malice", "bob"):
        issue(real_broker, label)
    certmesh("token", "create", "alice")
    certmesh("dashboard", "grant", "alice", "-o", str(home / "alice.p12"))
    revoke = ("login", "revoke", person, "--keep", "alice-smith", "--yes", "--json")
    planned = certmesh(*revoke, "--dry-run").body["access"]
    done = certmesh(*revoke).body
    assert (done["access"], len(planned)) == (planned, 5)
    assert {one["name"] for one in done["enforcement"]["other_access"]} <= {"alice-smith", "bob"}
    left = certmesh("guest", "list", "--json").body["guests"]
    assert [one["label"] for one in left] == ["alice-smith", "bob", "malice"]
    assert [one["state"] for one in certmesh("dashboard", "list", "--json").body["grants"]] == [
        "revoked"
    ]
    assert not certmesh(*revoke).body["changed"]


def test_host_is_only_named_and_sign_in_is_not_needed(real_mesh, certmesh):
    issue(real_mesh["atlas"].broker, "nas-phone")
    done = certmesh("login", "revoke", "nas", "--yes")
    assert (done.status, "member revoke nas" in done.err) == (Exit.ATTENTION, True)
    assert certmesh("guest", "list", "--json").body["guests"] == []
