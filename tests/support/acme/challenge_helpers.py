"""Helpers that place ACME orders directly at the broker and simulate the challenge validator."""

import secrets
from pathlib import Path
from typing import Any

from joserfc.jwk import ECKey

from broker.wire.base import Ack
from broker.wire.certificates.acme import (
    ACMEAccount,
    ACMEOrder,
    ACMEOrderView,
    CreateGuestEABCredentials,
    FinalizeACMEOrder,
    GetACMEOrder,
    GuestEABCredentials,
    PlaceACMEOrder,
    StartACMEChallenge,
)
from broker.wire.certificates.challenges import ChallengeKind
from broker.wire.ids import Service
from broker.wire.processes.work import (
    ChallengeValidationResult,
    CompleteWork,
    LeaseWork,
    LeaseWorkReply,
    ValidateChallenge,
)
from tests.support.acme.client import (
    generate_account_key,
    make_account_signer,
    make_new_account_request,
)
from tests.support.mesh.in_process_broker import InProcessBroker, make_csr

APPS = "apps.home.arpa"


def create_acme_broker(home: Path, **acme: Any) -> InProcessBroker:
    """Return a broker with an ACME listener configured."""
    return InProcessBroker.create_with_new_mesh(home, acme=acme, listen={"acme": "127.0.0.1:7646"})


def create_guest_eab_credentials(
    broker: InProcessBroker, *names: str, below: tuple[str, ...] = (APPS,), label: str = "proxy"
) -> GuestEABCredentials:
    """Invite an ACME client and return its external account binding credentials."""
    request = CreateGuestEABCredentials(label, names, "ann", below)
    return broker.ask(Service.CONSOLE, request, GuestEABCredentials)


class BrokerACMEAccountClient:
    """An ACME account that bypasses HTTP and sends its requests directly to the broker."""

    def __init__(self, broker: InProcessBroker, invited: GuestEABCredentials | None = None) -> None:
        self.broker = broker
        self.key: ECKey = generate_account_key()
        kid, mac_key = (invited.kid, invited.key) if invited else ("", "")
        broker.ask(Service.ACME, make_new_account_request(self.key, kid, mac_key), ACMEAccount)

    def place_order(self, *names: str) -> ACMEOrder:
        """Place an order."""
        return self._send_order_request(
            PlaceACMEOrder(make_account_signer(self.key), names, "10.0.0.9")
        )

    def read(self, order: ACMEOrder) -> ACMEOrder:
        """Fetch the current state of the order."""
        return self._send_order_request(GetACMEOrder(make_account_signer(self.key), order.order_id))

    def start(
        self, order: ACMEOrder, at: int = 0, challenge: ChallengeKind = "http-01"
    ) -> ACMEOrder:
        """Ask the CA to validate a challenge for the order's name at index `at`."""
        return self._send_order_request(
            StartACMEChallenge(make_account_signer(self.key), order.order_id, at, challenge)
        )

    def finish(self, order: ACMEOrder) -> ACMEOrder:
        """Finalize the order with a new key."""
        csr = make_csr(order.names[0], order.names)
        return self._send_order_request(
            FinalizeACMEOrder(make_account_signer(self.key), order.order_id, csr)
        )

    def complete_challenges(self, order: ACMEOrder) -> ACMEOrder:
        """Complete a challenge for each name in the order."""
        for at in range(len(order.names)):
            self.start(order, at)
            complete_pending_validation(self.broker, ChallengeValidationResult(address="10.0.0.9"))
        return self.read(order)

    def _send_order_request(self, request: Any) -> ACMEOrder:
        order = self.broker.ask(Service.ACME, request, ACMEOrderView).order
        assert order is not None
        return order


def complete_pending_validation(
    broker: InProcessBroker, result: ChallengeValidationResult
) -> ValidateChallenge | None:
    """Complete one pending challenge validation and return it, or None if none is pending."""
    worker = broker.register_worker(Service.VALIDATOR, secrets.token_hex(4))
    lease = broker.send(worker, LeaseWork(), LeaseWorkReply).lease
    if lease is None:
        return None
    broker.send(worker, CompleteWork(lease.lease_id, result), Ack)
    assert isinstance(lease.item, ValidateChallenge)
    return lease.item
