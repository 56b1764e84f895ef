"""Security properties of joining: name policy, hostile names, durability and key handling."""

import hashlib
from pathlib import Path

import msgspec
import pytest
from cryptography import x509
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec

from broker.common.errors import CSRRejectedError, NameNotAllowedError, StorageError
from broker.wire.cluster.audit import AuditView, ListAudit
from broker.wire.hosts.enrollment import CreateInvite, InviteView, JoinAnswer
from broker.wire.hosts.roster import WhoAmI, WhoAmIAnswer
from broker.wire.ids import Service
from tests.support.mesh.in_process_broker import (
    InProcessBroker,
    get_issued_certificate,
    make_csr,
    make_join_request,
    peer_from_certificate,
)

SECRET = "an-invite-secret"


@pytest.fixture
def broker(home: Path) -> InProcessBroker:
    """An in-process broker that does not require approval."""
    return InProcessBroker.create_with_new_mesh(home)


def create_invite(broker: InProcessBroker, host: str = "nas", sans: tuple[str, ...] = ()) -> None:
    """Create an invite whose secret is `SECRET`."""
    digest = hashlib.sha256(SECRET.encode()).hexdigest()
    broker.ask(Service.CONSOLE, CreateInvite(digest, host, sans, 3600, "ann"), InviteView)


def join(
    broker: InProcessBroker, csr: bytes | None = None, host: str = "nas", **more: str
) -> JoinAnswer:
    """Join with the invite secret `SECRET`."""
    request = make_join_request(host, csr or make_csr(host), invite_secret=SECRET, **more)
    return broker.ask(Service.GATEWAY, request, JoinAnswer)


def test_certificate_omits_source_address_outside_policy_networks(broker: InProcessBroker) -> None:
    create_invite(broker)
    leaf = x509.load_der_x509_certificate(
        get_issued_certificate(join(broker, source="203.0.113.9")).leaf
    )
    sans = leaf.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    assert sans.get_values_for_type(x509.IPAddress) == []


@pytest.mark.parametrize("san", ["bank.example", "*.home.internal", "203.0.113.9"])
def test_name_outside_policy_is_rejected_in_invite_and_csr(
    broker: InProcessBroker, san: str
) -> None:
    with pytest.raises(NameNotAllowedError):
        create_invite(broker, sans=(san,))
    create_invite(broker)
    with pytest.raises(CSRRejectedError):
        join(broker, make_csr("nas", (san,)))


@pytest.mark.parametrize("host", ["../../root/.ssh", "a/b", "nas\nmember.joined", "nas\x1b[2J"])
def test_hostile_host_name_cannot_traverse_paths_or_forge_audit_entries(
    broker: InProcessBroker, host: str
) -> None:
    with pytest.raises(NameNotAllowedError):
        join(broker, host=host, csr=make_csr("nas"))
    view = broker.ask(Service.CONSOLE, ListAudit(-1, 1), AuditView)
    (row,) = view.rows
    assert row.event == "join.refused"
    assert str(row.fields["host"]).isprintable()
    assert row.fields["host"] in {host, repr(host)}
    assert not broker.paths.certificates.exists()


def test_no_certificate_is_returned_unless_ledger_write_succeeds(broker: InProcessBroker) -> None:
    create_invite(broker)
    key = make_csr("nas")
    broker.ledger._connection.execute("PRAGMA query_only = ON")
    with pytest.raises(StorageError):
        join(broker, key)
    broker.ledger._connection.execute("PRAGMA query_only = OFF")
    assert broker.ledger.member_by_host("nas") is None
    issued = get_issued_certificate(join(broker, key))
    broker.crash()
    assert broker.ledger.certificate(issued.serial) is not None
    peer = peer_from_certificate(issued, "nas")
    assert broker.ask(Service.GATEWAY, WhoAmI(peer), WhoAmIAnswer).state == "active"


def test_join_retried_after_crash_returns_same_certificate(broker: InProcessBroker) -> None:
    create_invite(broker)
    key = make_csr("nas")
    first = get_issued_certificate(join(broker, key))
    broker.crash()
    assert get_issued_certificate(join(broker, key)).leaf == first.leaf
    assert broker.ledger.member_count() == 2


def test_ca_never_stores_or_returns_member_private_key(broker: InProcessBroker) -> None:
    """The CA sees only the public key."""
    create_invite(broker)
    key = ec.generate_private_key(ec.SECP256R1())
    answer = join(broker, make_csr("nas", key=key))
    leaf = x509.load_der_x509_certificate(get_issued_certificate(answer).leaf)
    assert leaf.public_key() == key.public_key()
    scalar = key.private_numbers().private_value.to_bytes(32)
    pkcs8 = key.private_bytes(
        serialization.Encoding.DER,
        serialization.PrivateFormat.PKCS8,
        serialization.NoEncryption(),
    )
    assert scalar in pkcs8
    written = [path.read_bytes() for path in broker.paths.home.rglob("*") if path.is_file()]
    for content in (msgspec.msgpack.encode(answer), *written):
        assert scalar not in content
        assert b"PRIVATE KEY" not in content
