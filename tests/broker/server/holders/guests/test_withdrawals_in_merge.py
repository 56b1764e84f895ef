"""Access that either primary withdrew during a split brain stays withdrawn after the merge.

It does not matter which of the two remains the primary.
"""

import pytest

from broker.common.errors import CSRRejectedError, RevokedError
from broker.server.authority.revocation.kinds import KINDS, find_name_removals_already_in_journal
from broker.wire.base import Ack
from broker.wire.certificates.acme import ACMEAccount, DeactivateACMEAccount
from broker.wire.certificates.guests import RevokeGuest
from broker.wire.ids import Service
from tests.support.acme.challenge_helpers import (
    APPS,
    BrokerACMEAccountClient,
    create_guest_eab_credentials,
)
from tests.support.acme.client import make_account_signer
from tests.support.mesh.fork import Fork
from tests.support.mesh.guest_helpers import (
    change_guest,
    change_member,
    generate_key,
    get_guest,
    is_on_crl,
    list_certificates,
    revoke,
    sign,
)

pytestmark = pytest.mark.long
WEB, BANK, NEW = "web.home.arpa", "bank.home.arpa", "new.home.arpa"


@pytest.fixture(params=[("atlas", "birch"), ("birch", "atlas")], ids=["merged", "leading"])
def fork(make_mesh, request: pytest.FixtureRequest) -> Fork:
    mesh = make_mesh("birch", "cedar", "dune", listen={"acme": "127.0.0.1:7646"})
    mesh.run(1_000)
    mesh.nominate_standby("birch")
    return Fork(mesh, request.param)


def test_name_moved_to_another_guest_stays_moved_after_split_brain_merge(fork: Fork) -> None:
    sign(fork.primary, "proxy", WEB, BANK)
    one, other = fork.split()
    change_guest(one, "proxy", remove=BANK)
    bank = sign(one, "bank", BANK).serial
    renewed = sign(other, "proxy").serial
    change_guest(other, "proxy", add=NEW)
    primary = fork.merge()
    names = get_guest(primary, "proxy").guest.names
    assert BANK not in names
    assert (is_on_crl(primary, renewed), is_on_crl(primary, bank)) == (True, False)
    # The addition is either kept or reported.
    assert fork.list_reviews() == ([] if NEW in names else [("grant", "proxy")])


def test_earlier_removal_of_a_guest_name_is_recognized_as_covered_by_a_later_one(make_mesh) -> None:
    broker = make_mesh()["atlas"].broker
    sign(broker, "proxy", WEB, BANK)
    change_guest(broker, "proxy", remove=BANK)
    [removal] = KINDS["name"].list_ids(broker.ledger, 10)
    guest_id, name_hash, at = removal.split(":")
    earlier, later = (f"name:{guest_id}:{name_hash}:{int(at) + shift}" for shift in (-1, 1))
    keys = [earlier, later, f"name:{guest_id}:00:{at}", f"guest:{guest_id}"]
    assert find_name_removals_already_in_journal(broker.ledger, keys, 10) == {earlier}


def test_merge_revokes_certificate_for_a_removed_name_even_if_the_name_was_readded(
    fork: Fork,
) -> None:
    before = sign(fork.primary, "proxy", WEB, BANK).serial
    one, other = fork.split()
    change_guest(one, "proxy", remove=BANK)
    change_guest(one, "proxy", add=BANK)
    after = sign(one, "proxy").serial
    concurrent = sign(other, "proxy").serial
    primary = fork.merge()
    assert [is_on_crl(primary, s) for s in (before, concurrent, after)] == [True, True, False]
    assert get_guest(primary, "proxy").guest.names == (WEB, BANK)


def test_removed_guest_domain_and_member_san_stay_removed_after_split_brain_merge(
    fork: Fork,
) -> None:
    client = BrokerACMEAccountClient(fork.primary, create_guest_eab_credentials(fork.primary, WEB))
    change_member(fork.primary, "dune", add=BANK)
    one, other = fork.split()
    change_guest(one, "proxy", remove=APPS)
    change_member(one, "dune", remove=BANK)
    client.broker = other
    client.finish(client.complete_challenges(client.place_order(f"a.{APPS}")))
    change_guest(other, "proxy", add=NEW)
    change_member(other, "dune", add="extra.home.arpa")
    primary = fork.merge()
    assert get_guest(primary, "proxy").guest.below == ()
    assert [entry.state for entry in list_certificates(primary, holder="proxy")] == ["revoked"]
    dune = primary.ledger.member_by_host("dune")
    assert dune is not None
    assert BANK not in dune.sans


def test_merge_revokes_only_certificates_issued_concurrently_with_account_deactivation(
    fork: Fork,
) -> None:
    client = BrokerACMEAccountClient(fork.primary, create_guest_eab_credentials(fork.primary, WEB))
    client.finish(client.place_order(WEB))
    [earlier] = list_certificates(fork.primary, holder="proxy")
    one, client.broker = fork.split()
    one.ask(Service.ACME, DeactivateACMEAccount(make_account_signer(client.key)), ACMEAccount)
    client.finish(client.place_order(WEB))
    primary = client.broker = fork.merge()
    entries = list_certificates(primary, holder="proxy")
    assert {e.serial == earlier.serial: e.state == "revoked" for e in entries} == {
        True: False,
        False: True,
    }
    with pytest.raises(RevokedError):
        client.place_order(WEB)


def test_merge_applies_guest_serial_and_key_revocations_to_the_other_sides_certificates(
    fork: Fork,
) -> None:
    key = generate_key()
    stolen = sign(fork.primary, "web", WEB, key=key).serial
    sign(fork.primary, "bank", BANK)
    one, other = fork.split()
    serials = [
        sign(other, "new", NEW, key=key).serial,
        sign(other, "bank").serial,
        sign(other, "tv", "tv.home.arpa").serial,
    ]
    revoke(one, stolen, compromised=True)
    one.ask(Service.CONSOLE, RevokeGuest("bank", "sold", "ann"), Ack)
    assert revoke(one, serials[2]).certificate.kind == "unknown"
    primary = fork.merge()
    revoked = list_certificates(primary, state="revoked")
    assert sorted(entry.holder for entry in revoked if entry.serial in serials) == [
        "bank",
        "new",
        "tv",
    ]
    with pytest.raises(CSRRejectedError):
        sign(primary, "new", key=key)


def test_name_validated_by_two_guests_during_a_partition_stays_with_the_first(fork: Fork) -> None:
    for side, label in zip(fork.split(), ("one", "two"), strict=True):
        client = BrokerACMEAccountClient(side, create_guest_eab_credentials(side, label=label))
        client.finish(client.complete_challenges(client.place_order(f"a.{APPS}")))
        fork.mesh.run(2_000)
    primary = fork.merge()
    states = {e.holder: e.state for e in list_certificates(primary, holder_kind="guest")}
    assert states == {"one": "active", "two": "revoked"}
    assert fork.list_reviews() == [("domain", APPS), ("validated", f"a.{APPS}")]
