"""ACME accounts and orders at the broker, for granted names that need no challenge."""

import hashlib
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID
from joserfc.jwk import ECKey

from broker.common.clock import wall_clock_s
from broker.common.errors import (
    AlreadyEnrolledError,
    BadCredentialError,
    BusyError,
    ConflictError,
    CSRRejectedError,
    EnrollmentClosedError,
    ForbiddenError,
    MalformedMessageError,
    NameNotAllowedError,
    NotAMemberError,
    NotFoundError,
    RevokedError,
)
from broker.common.units import UnixSeconds
from broker.server.holders.acme.orders import OPEN_ORDERS_MAX
from broker.wire.base import Ack
from broker.wire.certificates.acme import (
    ACMEAccount,
    ACMEAccountRequirements,
    ACMECertificate,
    ACMEOrder,
    ACMEOrderView,
    ChangeACMEKey,
    CreateGuestEABCredentials,
    DeactivateACMEAccount,
    FinalizeACMEOrder,
    FindACMEAccount,
    GetACMECertificate,
    GetACMEOrder,
    GetACMERequirements,
    GetRenewalWindow,
    GuestEABCredentials,
    PlaceACMEOrder,
    RenewalWindow,
    RevokeACMECertificate,
)
from broker.wire.ids import Service
from tests.support.acme.client import (
    encode_public_key_der,
    generate_account_key,
    get_public_jwk,
    make_account_signer,
    make_new_account_request,
)
from tests.support.mesh.in_process_broker import InProcessBroker, make_csr

WEB = "web.home.arpa"


@pytest.fixture
def broker(home: Path) -> InProcessBroker:
    """A broker that accepts only invited ACME clients."""
    return InProcessBroker.create_with_new_mesh(
        home, acme={"mode": "invited"}, listen={"acme": "127.0.0.1:7646"}
    )


def create_guest_eab_credentials(
    broker: InProcessBroker, *names: str, label: str = "proxy"
) -> GuestEABCredentials:
    """Invite an ACME client and return its external account binding credentials."""
    return broker.ask(
        Service.CONSOLE, CreateGuestEABCredentials(label, names, "ann"), GuestEABCredentials
    )


def create_account(broker: InProcessBroker, *names: str) -> ECKey:
    """Create an account that is granted these names and return its key."""
    invited, key = create_guest_eab_credentials(broker, *(names or (WEB,))), generate_account_key()
    broker.ask(Service.ACME, make_new_account_request(key, invited.kid, invited.key), ACMEAccount)
    return key


def place_order(
    broker: InProcessBroker, key: ECKey, *names: str, not_after: UnixSeconds | None = None
) -> ACMEOrder:
    """Order a certificate."""
    request = PlaceACMEOrder(
        make_account_signer(key), names or (WEB,), "10.0.0.9", not_after=not_after
    )
    placed = broker.ask(Service.ACME, request, ACMEOrderView).order
    assert placed is not None
    return placed


def finalize_order(broker: InProcessBroker, key: ECKey, order_id: str, csr: bytes) -> ACMEOrder:
    """Finalize the order with this CSR."""
    done = broker.ask(
        Service.ACME, FinalizeACMEOrder(make_account_signer(key), order_id, csr), ACMEOrderView
    ).order
    assert done is not None
    return done


def fetch_order_certificate(broker: InProcessBroker, key: ECKey, order_id: str) -> ACMECertificate:
    """Fetch the certificate issued for the order."""
    return broker.ask(
        Service.ACME, GetACMECertificate(make_account_signer(key), order_id), ACMECertificate
    )


def test_invited_client_gets_server_certificate_without_challenge(broker: InProcessBroker) -> None:
    key = create_account(broker)
    placed = place_order(broker, key)
    assert placed.state == "ready"
    assert finalize_order(broker, key, placed.order_id, make_csr(WEB, (WEB,))).state == "valid"
    found = fetch_order_certificate(broker, key, placed.order_id)
    leaf = x509.load_der_x509_certificate(found.leaf)
    usage = leaf.extensions.get_extension_for_class(x509.ExtendedKeyUsage).value
    assert list(usage) == [ExtendedKeyUsageOID.SERVER_AUTH]
    leaf.verify_directly_issued_by(x509.load_der_x509_certificate(found.issuing))
    lifetime = leaf.not_valid_after_utc - leaf.not_valid_before_utc
    assert lifetime.days == 90


def test_order_survives_and_finalize_is_idempotent_across_broker_crash(
    broker: InProcessBroker,
) -> None:
    key = create_account(broker)
    placed, csr = place_order(broker, key), make_csr(WEB, (WEB,))
    broker.crash()
    finalize_order(broker, key, placed.order_id, csr)
    first = fetch_order_certificate(broker, key, placed.order_id)
    broker.crash()
    assert finalize_order(broker, key, placed.order_id, csr).state == "valid"
    assert fetch_order_certificate(broker, key, placed.order_id) == first
    with pytest.raises(ConflictError, match="different key"):
        finalize_order(broker, key, placed.order_id, make_csr(WEB, (WEB,)))
    assert place_order(broker, key).order_id != placed.order_id


def test_invitation_can_be_reused_for_new_accounts(broker: InProcessBroker) -> None:
    """A reinstalled client registers again with the credentials in its configuration."""
    invited = create_guest_eab_credentials(broker, WEB)
    assert invited.created
    again = create_guest_eab_credentials(broker)
    assert (again.kid, again.key, again.created) == (invited.kid, invited.key, False)
    assert create_guest_eab_credentials(broker, "wiki.home.arpa").names == (WEB, "wiki.home.arpa")
    for key in (generate_account_key(), generate_account_key()):
        made = broker.ask(
            Service.ACME, make_new_account_request(key, invited.kid, invited.key), ACMEAccount
        )
        assert made.created
        known = broker.ask(
            Service.ACME, make_new_account_request(key, invited.kid, invited.key), ACMEAccount
        )
        assert (known.account_id, known.created) == (made.account_id, False)
        assert place_order(broker, key, "wiki.home.arpa").state == "ready"


def test_new_account_with_wrong_or_missing_eab_is_rejected(broker: InProcessBroker) -> None:
    first, second = (
        create_guest_eab_credentials(broker, WEB),
        create_guest_eab_credentials(broker, "wiki.home.arpa", label="wiki"),
    )
    assert first.key != second.key
    with pytest.raises(BadCredentialError, match="do not match"):
        broker.ask(
            Service.ACME,
            make_new_account_request(generate_account_key(), first.kid, second.key),
            ACMEAccount,
        )
    with pytest.raises(BadCredentialError):
        broker.ask(
            Service.ACME,
            make_new_account_request(generate_account_key(), "00" * 16, first.key),
            ACMEAccount,
        )
    with pytest.raises(EnrollmentClosedError) as found:
        broker.ask(Service.ACME, make_new_account_request(generate_account_key()), ACMEAccount)
    assert "certmesh device invite" in found.value.hint
    assert broker.ask(Service.ACME, GetACMERequirements(), ACMEAccountRequirements).invited


def test_ungranted_name_is_rejected_in_order_and_in_csr(broker: InProcessBroker) -> None:
    create_guest_eab_credentials(broker, "wiki.home.arpa", label="wiki")
    key = create_account(broker)
    for name in ("atlas.home.internal", "wiki.home.arpa", "bank.example", "*.home.arpa"):
        with pytest.raises(NameNotAllowedError) as found:
            place_order(broker, key, name)
        assert "certmesh" in found.value.hint
    placed = place_order(broker, key)
    with pytest.raises(CSRRejectedError, match=r"adds wiki\.home\.arpa"):
        finalize_order(broker, key, placed.order_id, make_csr(WEB, (WEB, "wiki.home.arpa")))
    with pytest.raises(CSRRejectedError, match=r"omits web\.home\.arpa"):
        finalize_order(broker, key, placed.order_id, make_csr("wiki.home.arpa"))


def test_finalize_rejects_csr_that_reuses_account_key(broker: InProcessBroker) -> None:
    """RFC 8555 section 11.1 forbids issuing a certificate for an ACME account key."""
    key, own = create_account(broker), ec.generate_private_key(ec.SECP256R1())
    placed = place_order(broker, key)
    csr = make_csr(WEB, key=own)
    request = FinalizeACMEOrder(
        make_account_signer(key),
        placed.order_id,
        csr,
        hashlib.sha256(encode_public_key_der(own)).hexdigest(),
    )
    with pytest.raises(CSRRejectedError, match="account key"):
        broker.ask(Service.ACME, request, ACMEOrderView)


def test_order_is_not_visible_to_other_account_of_same_guest(broker: InProcessBroker) -> None:
    invited = create_guest_eab_credentials(broker, WEB)
    mine, other = generate_account_key(), generate_account_key()
    for key in (mine, other):
        broker.ask(
            Service.ACME, make_new_account_request(key, invited.kid, invited.key), ACMEAccount
        )
    placed = place_order(broker, mine)
    with pytest.raises(NotFoundError):
        broker.ask(
            Service.ACME, GetACMEOrder(make_account_signer(other), placed.order_id), ACMEOrderView
        )


def test_requested_not_after_is_honored_or_rejected(broker: InProcessBroker) -> None:
    key, now = create_account(broker), wall_clock_s()
    wanted = UnixSeconds(now + 30 * 86_400)
    placed = place_order(broker, key, not_after=wanted)
    finalize_order(broker, key, placed.order_id, make_csr(WEB))
    leaf = x509.load_der_x509_certificate(
        fetch_order_certificate(broker, key, placed.order_id).leaf
    )
    assert abs(leaf.not_valid_after_utc.timestamp() - wanted) <= 2
    with pytest.raises(MalformedMessageError, match="90d"):
        place_order(broker, key, not_after=UnixSeconds(now + 400 * 86_400))


def test_account_key_change_and_deactivation_take_effect(broker: InProcessBroker) -> None:
    key, new = create_account(broker), generate_account_key()
    account, found = make_account_signer(key), get_public_jwk(new)
    other = create_account(broker)
    taken = get_public_jwk(other)
    with pytest.raises(AlreadyEnrolledError):
        broker.ask(Service.ACME, ChangeACMEKey(account, taken.jwk, taken.thumbprint), ACMEAccount)
    changed = broker.ask(
        Service.ACME, ChangeACMEKey(account, found.jwk, found.thumbprint), ACMEAccount
    )
    assert (changed.account_id, changed.jwk) == (account.account_id, found.jwk)
    with pytest.raises(ForbiddenError):
        place_order(broker, key)
    account = type(account)(account.account_id, found.thumbprint)
    ended = broker.ask(Service.ACME, DeactivateACMEAccount(account), ACMEAccount)
    assert ended.state == "deactivated"
    with pytest.raises(RevokedError):
        broker.ask(Service.ACME, PlaceACMEOrder(account, (WEB,), ""), ACMEOrderView)
    with pytest.raises(NotAMemberError, match="does not exist"):
        broker.ask(Service.ACME, FindACMEAccount("ab" * 32), ACMEAccount)


def test_open_orders_per_account_are_limited(broker: InProcessBroker) -> None:
    names = [f"n{number}.home.arpa" for number in range(OPEN_ORDERS_MAX + 1)]
    key = create_account(broker, *names)
    for name in names[:-1]:
        place_order(broker, key, name)
    place_order(broker, key, names[0])
    with pytest.raises(BusyError):
        place_order(broker, key, names[-1])


def test_unrelated_key_cannot_revoke_and_revocation_moves_renewal_window_into_past(
    broker: InProcessBroker,
) -> None:
    """After a revocation, the renewal window (RFC 9773) tells the client to renew immediately."""
    key, own = create_account(broker), ec.generate_private_key(ec.SECP256R1())
    placed = place_order(broker, key)
    finalize_order(broker, key, placed.order_id, make_csr(WEB, key=own))
    found = fetch_order_certificate(broker, key, placed.order_id)
    leaf = x509.load_der_x509_certificate(found.leaf)
    issuer = leaf.extensions.get_extension_for_class(x509.AuthorityKeyIdentifier).value
    assert issuer.key_identifier is not None
    ask = GetRenewalWindow(issuer.key_identifier.hex(), f"{leaf.serial_number:x}")
    window = broker.ask(Service.ACME, ask, RenewalWindow)
    assert wall_clock_s() + 50 * 86_400 < window.start < window.end < wall_clock_s() + 63 * 86_400
    with pytest.raises(ForbiddenError):
        broker.ask(Service.ACME, RevokeACMECertificate(found.leaf, by_key="ab" * 32), Ack)
    broker.ask(Service.ACME, RevokeACMECertificate(found.leaf, make_account_signer(key)), Ack)
    assert broker.ask(Service.ACME, ask, RenewalWindow).end < wall_clock_s()
    with pytest.raises(RevokedError):
        broker.ask(Service.ACME, RevokeACMECertificate(found.leaf, make_account_signer(key)), Ack)


def test_replaced_account_key_cannot_register_again(broker: InProcessBroker) -> None:
    """Registering the replaced key would reuse the old account's ID.

    That would lose the old account's deactivation.
    """
    old, new = create_account(broker), get_public_jwk(generate_account_key())
    broker.ask(
        Service.ACME, ChangeACMEKey(make_account_signer(old), new.jwk, new.thumbprint), ACMEAccount
    )
    with pytest.raises(RevokedError):
        broker.ask(Service.ACME, make_new_account_request(old), ACMEAccount)
