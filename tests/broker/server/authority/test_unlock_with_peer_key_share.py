"""Peer key slots: a node unlocks its CA key at boot with a key share from another member."""

import secrets

import pytest
from msgspec.structs import replace

from broker.common.errors import (
    BadPassphraseError,
    ConflictError,
    NotAMemberError,
    NotFoundError,
    PeerUnreachableError,
    RevokedError,
    ThrottledError,
)
from broker.server.authority.changes.peer_unlock_key_shares import (
    LOCAL_HALVES,
    RELEASE_WINDOW_S,
    RELEASES_MAX,
    SHARES_PER_OWNER_MAX,
    StoredPeerKeyShares,
)
from broker.server.ledger.rows import JournalRow
from broker.server.rules.pki.seal import unlock_ca_keys_with_slot_secret
from broker.wire.authority.ca import CAInfoView, LockAuthority
from broker.wire.authority.key_slots import (
    FetchKeyShare,
    GetKeyShareTransferPlan,
    KeyShareReply,
    KeyShareTransferPlan,
    KeySlotChangeReply,
    ReportKeyShareTransfer,
    StoreKeyShare,
)
from broker.wire.base import Ack
from broker.wire.codec import decode_untagged_struct, encode_untagged_struct
from broker.wire.hosts.roster import RevocationAnswer, RevokeMember
from broker.wire.ids import Service
from broker.wire.journal.facts import MemberRenamed
from broker.wire.reasons import Reason
from tests.support.errors import has_reason
from tests.support.mesh.failover_helpers import MakeMesh, stop_primary_and_await_failover
from tests.support.mesh.in_process_broker import InProcessBroker
from tests.support.mesh.in_process_mesh import InProcessMesh, InProcessNode
from tests.support.mesh.key_slot_helpers import (
    add_peer_key_slot,
    exchange_key_shares,
    finish_background_job,
    get_permission_bits,
    key_slot_kinds,
    list_key_slots,
    list_unlock_credential_files,
    make_add_key_slot_request,
    make_remove_key_slot_request,
    send_key_slot_request,
    submit_admin_request,
    unwrap_single_reply,
)

pytestmark = pytest.mark.long

SHARE = bytes(range(32))


def get_ca_lock_state(mesh: InProcessMesh, host: str) -> str:
    """Return the lock state of a node's CA."""
    return mesh[host].broker.subsystems.authority.keys.state


def journal_entries_for_event(node: InProcessNode, event: str) -> list[JournalRow]:
    """Return the entries in a node's journal that have this event name."""
    return [row for row in node.broker.ledger.list_audit_rows(0, 1000) if row.event == event]


def restart_without_credential(mesh: InProcessMesh, host: str) -> InProcessNode:
    """Restart a node without its credential file, so that it cannot unlock the CA by itself."""
    node = mesh[host]
    node.restart(lambda: node.broker.paths.ca_unlock_secret_file.unlink(missing_ok=True))
    return node


def read_stored_key_shares(node: InProcessNode) -> StoredPeerKeyShares:
    """Return the key shares that a node stores for other nodes."""
    raw = node.broker.ledger.get_local_value(LOCAL_HALVES)
    return decode_untagged_struct(raw, StoredPeerKeyShares) if raw else StoredPeerKeyShares()


def fetch_key_share_from_peer(
    mesh: InProcessMesh, owner: str, peer: str, slot_id: str
) -> KeyShareReply:
    """Request a key share from `peer`, authenticated as `owner`."""
    request = FetchKeyShare(peer=mesh[owner].peer, slot_id=slot_id)
    return mesh[peer].ask(Service.GATEWAY, request, KeyShareReply)


@pytest.mark.smoke
def test_rebooted_node_unlocks_ca_key_with_key_share_from_peer(make_mesh: MakeMesh) -> None:
    mesh = make_mesh("cedar")
    mesh.run(1_000)
    slot_id = add_peer_key_slot(mesh, "atlas", "cedar")
    (view,) = [slot for slot in list_key_slots(mesh["atlas"].broker) if slot.kind == "peer"]
    assert (view.slot_id, view.peer) == (slot_id, "cedar")
    atlas = restart_without_credential(mesh, "atlas")
    assert get_ca_lock_state(mesh, "atlas") == "locked"
    exchange_key_shares(mesh, atlas)
    assert get_ca_lock_state(mesh, "atlas") == "unlocked"
    mesh.run(10_000, until=lambda: mesh.is_active_primary(atlas))
    mesh.run(500)
    assert b"peer:cedar" in journal_entries_for_event(atlas, "ca.unlocked")[-1].payload
    assert [row.event for row in journal_entries_for_event(atlas, "ca.slot_added")] == [
        "ca.slot_added"
    ]


def test_ca_key_stays_locked_while_peer_with_key_share_is_unreachable(mesh: InProcessMesh) -> None:
    slot_id = add_peer_key_slot(mesh, "atlas", "cedar")
    mesh.partition("atlas", "cedar")
    atlas = restart_without_credential(mesh, "atlas")
    for _ in range(30):
        exchange_key_shares(mesh, atlas)
        mesh.clock.advance(20_000)
    assert get_ca_lock_state(mesh, "atlas") == "locked"
    vault = atlas.broker.subsystems.authority.keys.vault
    assert vault is not None
    own = atlas.broker.paths.ca_unlock_secret_file.with_name(f"peer-{slot_id}").read_bytes()
    for guess in (own, own + own, own + bytes(32)):
        with pytest.raises(BadPassphraseError):
            unlock_ca_keys_with_slot_secret(vault.sealed, "peer", guess)


def test_revoked_node_cannot_fetch_its_key_share_from_peer(mesh: InProcessMesh) -> None:
    slot_id = add_peer_key_slot(mesh, "atlas", "cedar")
    stop_primary_and_await_failover(mesh)
    birch = mesh["birch"]
    birch.ask(Service.CONSOLE, RevokeMember("atlas", "stolen", "ann"), RevocationAnswer)
    mesh.run(
        5_000, until=lambda: _bundle_lists_revoked_serial(mesh["cedar"], mesh["atlas"].peer.serial)
    )
    restart_without_credential(mesh, "atlas")
    with pytest.raises((RevokedError, NotAMemberError)):
        fetch_key_share_from_peer(mesh, "atlas", "cedar", slot_id)
    exchange_key_shares(mesh, mesh["atlas"])
    assert get_ca_lock_state(mesh, "atlas") == "locked"


def _bundle_lists_revoked_serial(node: InProcessNode, serial: str) -> bool:
    bundle = node.broker.subsystems.node.mesh_view.bundle
    return bundle is not None and serial in bundle.revoked_serials


def test_primary_records_in_the_journal_when_it_releases_a_key_share(mesh: InProcessMesh) -> None:
    slot_id = add_peer_key_slot(mesh, "atlas", "birch")
    stop_primary_and_await_failover(mesh)
    atlas = restart_without_credential(mesh, "atlas")
    exchange_key_shares(mesh, atlas)
    assert get_ca_lock_state(mesh, "atlas") == "unlocked"
    (row,) = journal_entries_for_event(mesh["birch"], "ca.half_given")
    assert slot_id.encode() in row.payload
    assert row.actor == "atlas"


def test_peer_returns_key_share_only_to_node_that_stored_it(mesh: InProcessMesh) -> None:
    slot_id = add_peer_key_slot(mesh, "atlas", "cedar")
    with pytest.raises(NotAMemberError, check=has_reason(Reason.KEY_SHARE_OTHER_MEMBER)):
        fetch_key_share_from_peer(mesh, "birch", "cedar", slot_id)
    with pytest.raises(NotAMemberError, check=has_reason(Reason.PEER_NOT_KEY_HOLDER)):
        fetch_key_share_from_peer(mesh, "cedar", "birch", slot_id)
    with pytest.raises(NotFoundError):
        fetch_key_share_from_peer(mesh, "atlas", "cedar", "00" * 8)
    assert fetch_key_share_from_peer(mesh, "atlas", "cedar", slot_id).slot_id == slot_id


@pytest.mark.smoke
def test_key_share_is_bound_to_the_member_id_and_not_the_host_name(mesh: InProcessMesh) -> None:
    """Another machine may take over a host name after a revocation."""
    slot_id = add_peer_key_slot(mesh, "atlas", "cedar")
    cedar = mesh["cedar"]
    (half,) = read_stored_key_shares(cedar).halves
    earlier = replace(half, member_id="ee" * 16)
    cedar.broker.ledger.set_local_value(
        LOCAL_HALVES, encode_untagged_struct(StoredPeerKeyShares((earlier,)))
    )
    with pytest.raises(NotAMemberError, check=has_reason(Reason.KEY_SHARE_OTHER_MEMBER)):
        fetch_key_share_from_peer(mesh, "atlas", "cedar", slot_id)
    with pytest.raises(ConflictError, match="belongs to another host"):
        cedar.ask(
            Service.GATEWAY,
            StoreKeyShare(peer=mesh["atlas"].peer, slot_id=slot_id, half=SHARE),
            Ack,
        )


def test_rate_limit_on_fetching_key_share_survives_peer_restart(mesh: InProcessMesh) -> None:
    slot_id = add_peer_key_slot(mesh, "atlas", "cedar")
    for _ in range(RELEASES_MAX):
        fetch_key_share_from_peer(mesh, "atlas", "cedar", slot_id)
    with pytest.raises(ThrottledError):
        fetch_key_share_from_peer(mesh, "atlas", "cedar", slot_id)
    mesh["cedar"].restart()
    with pytest.raises(ThrottledError, match="in the last hour"):
        fetch_key_share_from_peer(mesh, "atlas", "cedar", slot_id)
    mesh.clock.advance(RELEASE_WINDOW_S * 1000)
    assert fetch_key_share_from_peer(mesh, "atlas", "cedar", slot_id).half


def test_key_share_fetches_dated_in_the_future_do_not_count_toward_rate_limit(
    mesh: InProcessMesh,
) -> None:
    slot_id = add_peer_key_slot(mesh, "atlas", "cedar")
    mesh.clock.jump_s = 10 * RELEASE_WINDOW_S
    for _ in range(RELEASES_MAX):
        fetch_key_share_from_peer(mesh, "atlas", "cedar", slot_id)
    mesh.clock.jump_s = 0
    assert fetch_key_share_from_peer(mesh, "atlas", "cedar", slot_id).half


def test_peer_slot_works_after_peer_is_renamed(mesh: InProcessMesh) -> None:
    slot_id = add_peer_key_slot(mesh, "atlas", "cedar")
    cedar = mesh["atlas"].broker.ledger.member_by_host("cedar")
    assert cedar is not None
    fact = MemberRenamed(cedar.member_id, "cedar", "oak", ("oak.home.arpa",), cedar.endpoint)
    batch = mesh["atlas"].broker.dispatcher.start_request_batch()
    batch.append(fact, "ann")
    mesh["atlas"].broker.dispatcher.finish(batch, [])
    atlas = restart_without_credential(mesh, "atlas")
    plan = atlas.ask(Service.ROSTER_SYNC, GetKeyShareTransferPlan(), KeyShareTransferPlan)
    assert plan.peer is not None
    half = fetch_key_share_from_peer(mesh, "atlas", "cedar", slot_id).half
    atlas.ask(Service.ROSTER_SYNC, ReportKeyShareTransfer(slot_id, plan.peer.host, half), Ack)
    assert get_ca_lock_state(mesh, "atlas") == "unlocked"


@pytest.mark.smoke
def test_manually_locked_ca_is_not_unlocked_by_peer_slot(mesh: InProcessMesh) -> None:
    add_peer_key_slot(mesh, "atlas", "cedar")
    atlas = mesh["atlas"]
    atlas.ask(Service.CONSOLE, LockAuthority("ann"), CAInfoView)
    plan, _ = exchange_key_shares(mesh, atlas)
    assert (plan.errand, plan.retry_in_ms) == ("none", 0)
    assert get_ca_lock_state(mesh, "atlas") == "locked"
    half = fetch_key_share_from_peer(mesh, "atlas", "cedar", _peer_key_slot_id(atlas.broker)).half
    note = ReportKeyShareTransfer(_peer_key_slot_id(atlas.broker), "cedar", half)
    atlas.ask(Service.ROSTER_SYNC, note, Ack)
    assert get_ca_lock_state(mesh, "atlas") == "locked", (
        "a share that arrives after the lock must be ignored"
    )


def _peer_key_slot_id(broker: InProcessBroker) -> str:
    return next(slot.slot_id for slot in list_key_slots(broker) if slot.kind == "peer")


def test_peer_slot_is_not_created_if_peer_cannot_store_share(mesh: InProcessMesh) -> None:
    atlas = mesh["atlas"].broker
    before = (key_slot_kinds(atlas), list_unlock_credential_files(atlas))
    mesh.partition("atlas", "cedar")
    assert submit_admin_request(atlas, make_add_key_slot_request("peer", peer="cedar")) == []
    assert finish_background_job(atlas) == []
    assert (key_slot_kinds(atlas), list_unlock_credential_files(atlas)) == before
    _, late = exchange_key_shares(mesh, mesh["atlas"])
    with pytest.raises(PeerUnreachableError, match="cannot store the key share on cedar: no route"):
        unwrap_single_reply(late, KeySlotChangeReply)
    assert (key_slot_kinds(atlas), list_unlock_credential_files(atlas)) == before
    assert journal_entries_for_event(mesh["atlas"], "ca.slot_added") == []


def test_crash_while_adding_peer_slot_leaves_no_slot_and_allows_retry(
    mesh: InProcessMesh,
) -> None:
    atlas = mesh["atlas"]
    for _ in range(SHARES_PER_OWNER_MAX + 1):
        assert (
            submit_admin_request(atlas.broker, make_add_key_slot_request("peer", peer="cedar"))
            == []
        )
        finish_background_job(atlas.broker)
        plan = atlas.ask(Service.ROSTER_SYNC, GetKeyShareTransferPlan(), KeyShareTransferPlan)
        keep = StoreKeyShare(peer=atlas.peer, slot_id=plan.slot_id, half=plan.half)
        mesh["cedar"].ask(Service.GATEWAY, keep, Ack)
        atlas.restart()
        assert "peer" not in key_slot_kinds(atlas.broker)
    assert len(read_stored_key_shares(mesh["cedar"]).halves) == SHARES_PER_OWNER_MAX
    mesh.run(5_000, until=lambda: mesh.is_active_primary(atlas))
    add_peer_key_slot(mesh, "atlas", "cedar")
    restart_without_credential(mesh, "atlas")
    exchange_key_shares(mesh, atlas)
    assert get_ca_lock_state(mesh, "atlas") == "unlocked"


def test_peer_slot_is_not_created_after_caller_timed_out(mesh: InProcessMesh) -> None:
    atlas = mesh["atlas"]
    assert submit_admin_request(atlas.broker, make_add_key_slot_request("peer", peer="cedar")) == []
    finish_background_job(atlas.broker)
    plan = atlas.ask(Service.ROSTER_SYNC, GetKeyShareTransferPlan(), KeyShareTransferPlan)
    mesh.clock.advance(6_000)
    atlas.ask(Service.ROSTER_SYNC, ReportKeyShareTransfer(plan.slot_id, "cedar"), Ack)
    assert "peer" not in key_slot_kinds(atlas.broker)
    assert (
        atlas.ask(Service.ROSTER_SYNC, GetKeyShareTransferPlan(), KeyShareTransferPlan).errand
        == "none"
    )


def test_key_share_transfer_result_for_wrong_peer_or_key_slot_is_ignored(
    mesh: InProcessMesh,
) -> None:
    atlas = mesh["atlas"]
    assert submit_admin_request(atlas.broker, make_add_key_slot_request("peer", peer="cedar")) == []
    finish_background_job(atlas.broker)
    plan = atlas.ask(Service.ROSTER_SYNC, GetKeyShareTransferPlan(), KeyShareTransferPlan)
    for note in (
        ReportKeyShareTransfer(plan.slot_id, "birch"),
        ReportKeyShareTransfer("00" * 8, "cedar"),
    ):
        atlas.ask(Service.ROSTER_SYNC, note, Ack)
    assert "peer" not in key_slot_kinds(atlas.broker)


def test_wrong_key_share_leaves_the_ca_locked_and_unlock_is_retried_later(
    mesh: InProcessMesh,
) -> None:
    slot_id = add_peer_key_slot(mesh, "atlas", "cedar")
    atlas = restart_without_credential(mesh, "atlas")
    for half in (SHARE, b"", SHARE + SHARE):
        atlas.ask(Service.ROSTER_SYNC, ReportKeyShareTransfer(slot_id, "cedar", half), Ack)
    assert get_ca_lock_state(mesh, "atlas") == "locked"
    plan = atlas.ask(Service.ROSTER_SYNC, GetKeyShareTransferPlan(), KeyShareTransferPlan)
    assert (plan.errand, plan.retry_in_ms > 0) == ("none", True)
    mesh.clock.advance(plan.retry_in_ms)
    exchange_key_shares(mesh, atlas)
    assert get_ca_lock_state(mesh, "atlas") == "unlocked"


@pytest.mark.parametrize("defect", ["world-readable", "missing", "torn"])
def test_node_does_not_ask_its_peer_if_its_own_key_share_file_is_unusable(
    mesh: InProcessMesh, defect: str
) -> None:
    slot_id = add_peer_key_slot(mesh, "atlas", "cedar")
    own = mesh["atlas"].broker.paths.ca_unlock_secret_file.with_name(f"peer-{slot_id}")
    assert get_permission_bits(own) == 0o600
    match defect:
        case "world-readable":
            own.chmod(0o644)
        case "missing":
            own.unlink()
        case _:
            own.write_bytes(bytes(16))
    atlas = restart_without_credential(mesh, "atlas")
    plan, _ = exchange_key_shares(mesh, atlas)
    assert plan.errand == "none"
    assert read_stored_key_shares(mesh["cedar"]).halves[0].given == ()
    assert get_ca_lock_state(mesh, "atlas") == "locked"


def test_second_peer_slot_unlocks_when_first_peer_is_unreachable(make_mesh: MakeMesh) -> None:
    mesh = make_mesh("birch", "cedar")
    mesh.nominate_standby("birch")
    add_peer_key_slot(mesh, "atlas", "birch")
    add_peer_key_slot(mesh, "atlas", "cedar")
    mesh.partition("atlas", "birch")
    atlas = restart_without_credential(mesh, "atlas")
    exchange_key_shares(mesh, atlas)
    assert get_ca_lock_state(mesh, "atlas") == "unlocked"


def test_removing_peer_slot_deletes_local_share_and_stops_requests(mesh: InProcessMesh) -> None:
    slot_id = add_peer_key_slot(mesh, "atlas", "cedar")
    atlas = mesh["atlas"]
    gone = send_key_slot_request(atlas.broker, make_remove_key_slot_request(slot_id))
    assert "no longer unlocks" in gone.note
    assert f"peer-{slot_id}" not in list_unlock_credential_files(atlas.broker)
    restart_without_credential(mesh, "atlas")
    assert (
        atlas.ask(Service.ROSTER_SYNC, GetKeyShareTransferPlan(), KeyShareTransferPlan).errand
        == "none"
    )
    add_peer_key_slot(mesh, "atlas", "cedar")


def test_add_peer_slot_rejects_self_unknown_and_duplicate_peer(mesh: InProcessMesh) -> None:
    atlas = mesh["atlas"].broker
    with pytest.raises(ConflictError, match="its own unlock peer"):
        send_key_slot_request(atlas, make_add_key_slot_request("peer", peer="atlas"))
    with pytest.raises(NotFoundError):
        send_key_slot_request(atlas, make_add_key_slot_request("peer", peer="nobody"))
    add_peer_key_slot(mesh, "atlas", "cedar")
    with pytest.raises(ConflictError, match="already exists"):
        send_key_slot_request(atlas, make_add_key_slot_request("peer", peer="cedar"))


def test_standby_journals_its_unlock_via_peer_key_share_once_it_becomes_primary(
    mesh: InProcessMesh,
) -> None:
    add_peer_key_slot(mesh, "birch", "cedar")
    assert journal_entries_for_event(mesh["birch"], "ca.slot_added") == []
    birch = restart_without_credential(mesh, "birch")
    exchange_key_shares(mesh, birch)
    assert get_ca_lock_state(mesh, "birch") == "unlocked"
    mesh.run(1_000)
    stop_primary_and_await_failover(mesh)
    mesh.run(1_000)
    assert b"peer:cedar" in journal_entries_for_event(birch, "ca.unlocked")[-1].payload


def test_adding_passphrase_warns_that_standbys_are_unchanged(mesh: InProcessMesh) -> None:
    added = send_key_slot_request(
        mesh["atlas"].broker, make_add_key_slot_request("passphrase", new=secrets.token_hex(8))
    )
    assert "other key holders" in added.note
    assert key_slot_kinds(mesh["birch"].broker).count("passphrase") == 1


@pytest.mark.smoke
def test_repr_of_slot_messages_hides_secrets() -> None:
    for message in (
        KeyShareTransferPlan("give", "00" * 8, half=SHARE),
        ReportKeyShareTransfer("00" * 8, "cedar", SHARE),
        KeyShareReply(SHARE, "00" * 8),
        make_add_key_slot_request("passphrase", new="a new passphrase"),
        make_remove_key_slot_request("00" * 8),
    ):
        assert repr(message) == f"{type(message).__name__}(...)"
