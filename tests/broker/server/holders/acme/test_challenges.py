"""ACME challenges for names under a domain that the operator granted to the client.

An order for such a name is pending until its challenge is validated.
"""

from pathlib import Path

import pytest
from msgspec.structs import replace

from broker.common.clock import boottime_ms
from broker.common.errors import (
    ConflictError,
    MalformedMessageError,
    NameNotAllowedError,
    ThrottledError,
    WithheldError,
)
from broker.common.settings.sections import ACMESettings, ListenSettings
from broker.server.holders.acme.challenges import (
    GRACE_MS,
    RETRY_WINDOW_MS,
    fail_timed_out_challenges,
)
from broker.server.holders.acme.open_mode import NEW_CLIENT_ORDER_QUOTA
from broker.wire.base import Ack
from broker.wire.certificates.acme import ACMEOrderView, DeactivateACMEAuthorization
from broker.wire.certificates.challenges import get_challenge_types_for_name
from broker.wire.certificates.guests import GetGuest, GuestView, RevokeGuest
from broker.wire.certificates.key_authorization import derive_challenge_token
from broker.wire.hosts.enrollment import CreateInvite, InviteView
from broker.wire.ids import Service
from broker.wire.processes.work import ChallengeValidationResult
from tests.support.acme.challenge_helpers import (
    APPS,
    BrokerACMEAccountClient,
    complete_pending_validation,
    create_acme_broker,
    create_guest_eab_credentials,
)
from tests.support.acme.client import decode_base64url, encode_base64url, make_account_signer
from tests.support.mesh.failover_helpers import MakeMesh, stop_primary_and_await_failover
from tests.support.mesh.in_process_broker import InProcessBroker

SHOP = f"shop.{APPS}"
BROKEN = ChallengeValidationResult("connection", "connection refused")


@pytest.fixture
def broker(home: Path) -> InProcessBroker:
    """A broker that accepts only invited ACME clients."""
    return create_acme_broker(home, mode="invited")


def test_validated_name_in_granted_domain_is_issued_after_broker_restart(
    broker: InProcessBroker,
) -> None:
    client = BrokerACMEAccountClient(broker, create_guest_eab_credentials(broker))
    order = client.place_order(SHOP)
    assert (order.state, order.proofs[0].state) == ("pending", "pending")
    with pytest.raises(ConflictError, match="has not been validated"):
        client.finish(order)
    assert client.start(order).proofs[0].state == "processing"
    item = complete_pending_validation(broker, ChallengeValidationResult(address="10.0.0.9"))
    assert item is not None
    assert (item.name, item.challenge, item.networks) == (SHOP, "http-01", item.networks)
    assert item.expected.startswith(f"{item.token}.")
    broker.crash()
    assert (client.read(order).state, client.read(order).proofs[0].state) == ("ready", "valid")
    assert client.finish(order).state == "valid"


def test_explicitly_granted_name_needs_no_challenge(broker: InProcessBroker) -> None:
    client = BrokerACMEAccountClient(broker, create_guest_eab_credentials(broker, "web.home.arpa"))
    order = client.place_order("web.home.arpa", SHOP)
    assert [proof.state for proof in order.proofs] == ["granted", "pending"]
    assert client.place_order("web.home.arpa").proofs == ()


def test_order_becomes_invalid_when_its_challenge_fails_for_the_whole_retry_window(
    broker: InProcessBroker,
) -> None:
    client = BrokerACMEAccountClient(broker, create_guest_eab_credentials(broker))
    order = client.place_order(SHOP)
    client.start(order)
    assert complete_pending_validation(broker, BROKEN) is not None
    assert complete_pending_validation(broker, BROKEN) is None, (
        "the retry must wait for the backoff"
    )
    (attempt,) = broker.subsystems.acme.attempts.values()
    attempt.next_ms = boottime_ms()
    assert client.start(order).proofs[0].state == "processing"
    attempt.started_ms -= RETRY_WINDOW_MS  # type: ignore[assignment]  # a number of milliseconds
    assert complete_pending_validation(broker, BROKEN) is not None
    over = client.read(order)
    assert (over.state, over.proofs[0].state) == ("invalid", "invalid")
    assert (over.proofs[0].problem, over.proofs[0].detail) == ("connection", "connection refused")
    with pytest.raises(ConflictError, match="connection refused"):
        client.finish(order)
    assert client.place_order(SHOP).order_id != order.order_id


def test_final_validation_error_invalidates_order_without_retry(broker: InProcessBroker) -> None:
    client = BrokerACMEAccountClient(broker, create_guest_eab_credentials(broker))
    order = client.place_order(SHOP)
    client.start(order)
    complete_pending_validation(
        broker, ChallengeValidationResult("rejectedIdentifier", "resolves to 127.0.1.1", final=True)
    )
    assert client.read(order).state == "invalid"


def test_challenge_times_out_if_validator_is_not_running(broker: InProcessBroker) -> None:
    client = BrokerACMEAccountClient(broker, create_guest_eab_credentials(broker))
    order = client.place_order(SHOP)
    client.start(order)
    before, subsystems = broker.ledger.head, broker.subsystems
    broker.dispatch_request_batch(
        [], lambda batch: fail_timed_out_challenges(subsystems.acme, batch, boottime_ms())
    )
    client.read(order)
    assert broker.ledger.head == before
    (attempt,) = subsystems.acme.attempts.values()
    attempt.started_ms -= RETRY_WINDOW_MS + GRACE_MS  # type: ignore[assignment]  # as above
    broker.dispatch_request_batch(
        [], lambda batch: fail_timed_out_challenges(subsystems.acme, batch, boottime_ms())
    )
    assert "validator is running" in client.read(order).proofs[0].detail


def test_order_for_name_owned_by_others_or_outside_granted_domain_is_rejected(
    broker: InProcessBroker,
) -> None:
    client = BrokerACMEAccountClient(
        broker, create_guest_eab_credentials(broker, below=("home.internal", APPS))
    )
    create_guest_eab_credentials(broker, f"wiki.{APPS}", below=(), label="wiki")
    for name, why in (
        ("atlas.home.internal", "belongs to the host atlas"),
        ("ca.home.internal", "reserved for the CA"),
        (f"wiki.{APPS}", "belongs to the device wiki"),
        ("web.home.arpa", "not granted to proxy"),
    ):
        with pytest.raises(NameNotAllowedError, match=why):
            client.place_order(name)


def test_validated_name_is_reserved_until_its_certificate_is_revoked(
    broker: InProcessBroker,
) -> None:
    first, second = (
        BrokerACMEAccountClient(
            broker, create_guest_eab_credentials(broker, below=("home.internal",), label=label)
        )
        for label in ("one", "two")
    )
    name = "shop.home.internal"
    order = first.place_order(name)
    first.complete_challenges(order)
    second.place_order(name)
    first.finish(order)
    joining = CreateInvite("ab" * 32, "shop", (), 600, "ann")
    with pytest.raises(NameNotAllowedError, match="device one has validated"):
        second.place_order(name)
    with pytest.raises(NameNotAllowedError, match="device one has validated"):
        create_guest_eab_credentials(broker, name, below=(), label="three")
    with pytest.raises(NameNotAllowedError, match="device one has validated"):
        broker.ask(Service.CONSOLE, joining, InviteView)
    (held,) = broker.ask(Service.CONSOLE, GetGuest("one"), GuestView).certificates
    broker.ask(Service.CONSOLE, RevokeGuest("one", "moved", "ann", held.serial), Ack)
    assert second.place_order(name).state == "pending"


def test_challenge_types_depend_on_identifier_type(broker: InProcessBroker) -> None:
    """A wildcard has no server to contact; IP addresses and `.local` names have no DNS records."""
    assert get_challenge_types_for_name(f"*.{APPS}") == ("dns-01",)
    for name in ("10.0.0.5", "fd00::5", "tv.local"):
        assert get_challenge_types_for_name(name) == ("http-01", "tls-alpn-01")
    assert set(get_challenge_types_for_name(SHOP)) == {"http-01", "dns-01", "tls-alpn-01"}
    client = BrokerACMEAccountClient(
        broker, create_guest_eab_credentials(broker, below=("192.168.7.9",))
    )
    order = client.place_order("192.168.7.9")
    with pytest.raises(MalformedMessageError, match="cannot be validated with dns-01"):
        client.start(order, challenge="dns-01")


def test_new_primary_in_caretaker_mode_serves_existing_guests_but_rejects_new_ones(
    make_mesh: MakeMesh,
) -> None:
    """A primary that took over in a two-node mesh (a caretaker) accepts no new ACME clients.

    During a partition, two primaries could otherwise grant one name to different clients.
    """
    mesh = make_mesh("birch")
    mesh.nominate_standby("birch")
    atlas, birch = mesh["atlas"].broker, mesh["birch"].broker
    client = BrokerACMEAccountClient(atlas, create_guest_eab_credentials(atlas))
    mesh.run(2_000)
    stop_primary_and_await_failover(mesh)
    acme = birch.subsystems.acme
    client.broker = birch
    acme.settings = replace(acme.settings, listen=ListenSettings(acme="127.0.0.1:7646"))
    order = client.place_order(SHOP)
    assert client.complete_challenges(order).state == "ready"
    assert client.finish(order).state == "valid"
    with pytest.raises(WithheldError, match="caretaker"):
        create_guest_eab_credentials(birch, label="other", below=("lab.home.arpa",))
    acme.settings = replace(acme.settings, acme=ACMESettings("open"))
    with pytest.raises(WithheldError, match="caretaker"):
        BrokerACMEAccountClient(birch).place_order("tv.home.arpa")


def test_challenge_token_is_canonical_base64url() -> None:
    """Certbot serves no response if the last character has nonzero padding bits."""
    for at in range(64):
        assert encode_base64url(
            decode_base64url(derive_challenge_token("0f" * 16, at, "http-01"))
        ) == derive_challenge_token("0f" * 16, at, "http-01")


def test_client_can_deactivate_granted_and_pending_authorizations(
    broker: InProcessBroker,
) -> None:
    """A client can deactivate its own authorizations, as RFC 8555 section 7.5.2 specifies."""
    client = BrokerACMEAccountClient(broker, create_guest_eab_credentials(broker, "web.home.arpa"))
    order = client.place_order("web.home.arpa", SHOP)
    for at, states in ((0, ["deactivated", "pending"]), (1, ["deactivated", "deactivated"])):
        request = DeactivateACMEAuthorization(make_account_signer(client.key), order.order_id, at)
        found = broker.ask(Service.ACME, request, ACMEOrderView).order
        assert found is not None
        assert [proof.state for proof in found.proofs] == states
    assert client.read(order).state == "invalid"


def test_challenge_on_primary_without_acme_listener_reports_missing_setting(home: Path) -> None:
    """A standby can relay an order to a primary that has no ACME listener or validator."""
    broker = InProcessBroker.create_with_new_mesh(home, acme={"mode": "invited"})
    client = BrokerACMEAccountClient(broker, create_guest_eab_credentials(broker))
    order = client.place_order(SHOP)
    assert "certmesh acme enable" in client.start(order).proofs[0].detail


class TestOpenMode:
    """ACME mode `open`: any client may order an unused name, and must validate it every time."""

    @pytest.fixture
    def broker(self, home: Path) -> InProcessBroker:
        """A broker that accepts any ACME client."""
        return create_acme_broker(home, mode="open")

    def test_clients_that_validate_the_same_name_share_one_guest_record(
        self, broker: InProcessBroker
    ) -> None:
        for _ in range(2):
            client = BrokerACMEAccountClient(broker)
            for _ in range(2):
                order = client.place_order("tv.home.arpa")
                assert order.state == "pending"
                assert client.complete_challenges(order).state == "ready"
                assert client.finish(order).state == "valid"
        shown = broker.ask(Service.CONSOLE, GetGuest("tv.home.arpa"), GuestView)
        assert (shown.guest.names, shown.guest.below) == ((), ("tv.home.arpa",))
        assert len(shown.certificates) == 4

    def test_invited_guest_can_validate_additional_names(self, broker: InProcessBroker) -> None:
        client = BrokerACMEAccountClient(
            broker, create_guest_eab_credentials(broker, "web.home.arpa", below=())
        )
        order = client.place_order("web.home.arpa", "tv.home.arpa")
        assert [proof.state for proof in order.proofs] == ["granted", "pending"]
        client.start(order, 1)
        complete_pending_validation(broker, ChallengeValidationResult())
        assert client.finish(order).state == "valid"

    def test_order_for_taken_or_out_of_policy_name_is_rejected(
        self, broker: InProcessBroker
    ) -> None:
        create_guest_eab_credentials(broker, "web.home.arpa")
        client = BrokerACMEAccountClient(broker)
        for name in ("web.home.arpa", "atlas.home.internal", "shop.example"):
            with pytest.raises(NameNotAllowedError):
                client.place_order(name)

    def test_orders_from_new_clients_are_rate_limited(self, broker: InProcessBroker) -> None:
        """Orders are rate limited because each one adds a journal entry."""
        for number in range(NEW_CLIENT_ORDER_QUOTA.burst):
            BrokerACMEAccountClient(broker).place_order(f"n{number}.home.arpa")
        with pytest.raises(ThrottledError, match=r"new clients at 10\.0\.0\.9"):
            BrokerACMEAccountClient(broker).place_order("one.home.arpa")
