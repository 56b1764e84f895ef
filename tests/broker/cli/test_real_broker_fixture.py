"""The `real_broker` fixture reaches every kind of route."""

import pytest

from tests.support.mesh.in_process_broker import PASSPHRASE

pytestmark = pytest.mark.usefixtures("real_broker")


def test_declared_endpoint_reaches_the_broker(certmesh) -> None:
    assert certmesh("worker", "enroll", "atlas", "--yes").status == 0
    assert [certmesh("worker", "revoke", "atlas", "--yes").status for _ in range(2)] == [0, 0]
    assert certmesh("worker", "list", "--json").body["workers"][0]["state"] == "revoked"


def test_route_with_its_own_serve_function_reaches_the_broker(certmesh) -> None:
    created = certmesh("invite", "create", "nas")
    assert created.out.startswith("cm1:"), created.err


def test_deferred_reply_arrives(certmesh) -> None:
    assert certmesh("ca", "lock", "--yes").status == 0
    unlocked = certmesh("ca", "unlock", "--passphrase-file", "-", typed=PASSPHRASE)
    assert unlocked.status == 0, unlocked.err
