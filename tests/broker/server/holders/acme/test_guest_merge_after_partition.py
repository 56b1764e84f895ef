"""Merging journals after two primaries each registered an ACME client under the same label."""

from pathlib import Path

import pytest
from cryptography import x509
from joserfc.jwk import ECKey

from broker.common.errors import RevokedError
from broker.wire.certificates.acme import (
    ACMEAccount,
    ACMECertificate,
    ACMEOrderView,
    CreateGuestEABCredentials,
    FinalizeACMEOrder,
    GetACMECertificate,
    GuestEABCredentials,
    PlaceACMEOrder,
)
from broker.wire.cluster.failover import ListMergeConflictReviews, MergeConflictListView
from broker.wire.ids import Service
from tests.support.acme.client import (
    generate_account_key,
    make_account_signer,
    make_new_account_request,
)
from tests.support.mesh.in_process_broker import make_csr
from tests.support.mesh.in_process_mesh import InProcessMesh, InProcessNode, install_fake_clock

WEB = "web.home.arpa"


def invite_and_order(node: InProcessNode) -> tuple[ECKey, str]:
    """Invite a client on this primary and order a certificate.

    Return the account key and the serial.
    """
    invited = node.ask(
        Service.CONSOLE, CreateGuestEABCredentials("proxy", (WEB,), "ann"), GuestEABCredentials
    )
    key = generate_account_key()
    node.ask(Service.ACME, make_new_account_request(key, invited.kid, invited.key), ACMEAccount)
    return key, order_certificate(node, key)


def order_certificate(node: InProcessNode, key: ECKey) -> str:
    """Return the serial number of a new certificate for this account."""
    placed = node.ask(
        Service.ACME, PlaceACMEOrder(make_account_signer(key), (WEB,), ""), ACMEOrderView
    ).order
    assert placed is not None
    finalize = FinalizeACMEOrder(make_account_signer(key), placed.order_id, make_csr(WEB))
    node.ask(Service.ACME, finalize, ACMEOrderView)
    fetch = GetACMECertificate(make_account_signer(key), placed.order_id)
    leaf = node.ask(Service.ACME, fetch, ACMECertificate).leaf
    return f"{x509.load_der_x509_certificate(leaf).serial_number:x}"


def test_split_brain_merge_keeps_the_repeated_guest_and_revokes_the_first(home: Path) -> None:
    with install_fake_clock() as clock:
        mesh = InProcessMesh.open(home, clock, "birch", "cedar", "dune", acme={"mode": "invited"})
        mesh.run(1_000)
        mesh.nominate_standby("birch")
        for side in ("atlas", "dune"):
            mesh.partition("birch", side)
            mesh.partition("cedar", side)
        mesh.run(20_000, until=lambda: mesh.is_active_primary(mesh["birch"]))
        first, older_serial = invite_and_order(mesh["atlas"])
        mesh.run(3_000)
        second, newer_serial = invite_and_order(mesh["birch"])
        mesh.cuts.clear()
        mesh.run(10_000, until=lambda: mesh["atlas"].role == "standby" and mesh.lag("atlas") == 0)

        birch = mesh["birch"]
        (review,) = birch.ask(
            Service.CONSOLE, ListMergeConflictReviews(), MergeConflictListView
        ).reviews
        assert (review.kind, review.subject) == ("guest", "proxy")
        assert "certmesh device" in " ".join(review.todo)
        states = {}
        for node in (birch, mesh["atlas"]):
            for serial in (older_serial, newer_serial):
                row = node.broker.ledger.get_guest_certificate(serial)
                assert row is not None
                states[node.host, serial == older_serial] = row.state
        assert states == {
            ("birch", True): "revoked",
            ("birch", False): "active",
            ("atlas", True): "revoked",
            ("atlas", False): "active",
        }
        assert order_certificate(birch, second) != newer_serial
        with pytest.raises(RevokedError):
            order_certificate(birch, first)
        for node in mesh.nodes.values():
            node.broker.ledger.close()
