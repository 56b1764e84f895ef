"""Which signed updates of roots and revocations (trust bundles) and heartbeats a member accepts."""

import hashlib
import secrets
from pathlib import Path

import msgspec
import pytest

from broker.common.clock import boottime_ms, wall_clock_s
from broker.common.errors import BundleRejectedError, NotAMemberError
from broker.common.runtime.paths import resolve_node_paths
from broker.common.units import UnixSeconds
from broker.server.engine.node.membership import write_membership
from broker.server.ledger.ledger import Ledger
from broker.server.periodic import PeriodicTasks
from broker.server.rules.pki.bundle import sign_bundle
from broker.server.subsystems import build_subsystems
from broker.wire.authority.ca import CAInfoView, LockAuthority
from broker.wire.base import Ack
from broker.wire.codec import decode_untagged_struct, encode_untagged_struct
from broker.wire.events import BundleChanged, RoleChanged
from broker.wire.hosts.enrollment import (
    CACertificatesAndCRLsReply,
    CreateInvite,
    GetCACertificatesAndCRLs,
    GetPublicMeshInfo,
    InviteView,
    IssuedCertificateChain,
    JoinAnswer,
    PublicMeshInfoReply,
)
from broker.wire.hosts.renewal import ReportOwnCertificate
from broker.wire.hosts.roster import (
    GetHeartbeatPlan,
    GetTrustBundle,
    HeartbeatAnswer,
    HeartbeatPlan,
    InstallTrustBundle,
    RecordHeartbeat,
    ReportHeartbeatReply,
    RevocationAnswer,
    RevokeMember,
    SignedTrustBundle,
    TrustBundleContents,
    TrustBundleInstalled,
    TrustBundleReply,
)
from broker.wire.ids import Service
from broker.wire.node import GetNode, Membership, NodeEndpoint, NodeView
from tests.support.mesh.in_process_broker import (
    InProcessBroker,
    get_issued_certificate,
    make_broker_settings,
    make_csr,
    make_join_request,
    peer_from_certificate,
)


@pytest.fixture
def broker(home: Path) -> InProcessBroker:
    """The primary, atlas."""
    (home / "a").mkdir()
    return InProcessBroker.create_with_new_mesh(home / "a")


def enroll_host_by_invite(broker: InProcessBroker, host: str) -> JoinAnswer:
    """Enroll a member by invite."""
    secret = secrets.token_urlsafe(8)
    digest = hashlib.sha256(secret.encode()).hexdigest()
    broker.ask(Service.CONSOLE, CreateInvite(digest, host, (), 3600, "root"), InviteView)
    request = make_join_request(host, make_csr(host), invite_secret=secret)
    return broker.ask(Service.GATEWAY, request, JoinAnswer)


@pytest.fixture
def member_broker(broker: InProcessBroker, home: Path) -> InProcessBroker:
    """The broker of a node that joined as nas."""
    answer = enroll_host_by_invite(broker, "nas")
    settings = make_broker_settings(node={"name": "nas"})
    paths = resolve_node_paths(home / "b" / "certmesh.toml", settings)
    paths.data.mkdir()
    membership = broker.subsystems.node.membership
    assert membership is not None
    write_membership(
        paths,
        msgspec.structs.replace(
            membership, host="nas", member_id=answer.member_id, server_name=answer.server_name
        ),
    )
    subsystems = build_subsystems(settings, paths, Ledger.open(paths.ledger, node="nas"))
    return InProcessBroker(paths, settings, broker.creation, subsystems)


def fetch_trust_bundle(broker: InProcessBroker) -> bytes:
    """Return the primary's newest trust bundle, its signed list of roots and revocations."""
    return broker.ask(Service.GATEWAY, GetTrustBundle(), TrustBundleReply).bundle


def install_trust_bundle(member: InProcessBroker, raw: bytes) -> TrustBundleInstalled:
    """Install an encoded trust bundle on a member, as its roster-sync worker does."""
    return member.ask(Service.ROSTER_SYNC, InstallTrustBundle(raw, "atlas"), TrustBundleInstalled)


def test_member_installs_bundle_from_pinned_ca_and_keeps_it_after_restart(
    broker: InProcessBroker, member_broker: InProcessBroker
) -> None:
    assert install_trust_bundle(member_broker, fetch_trust_bundle(broker)).changed
    assert not install_trust_bundle(member_broker, fetch_trust_bundle(broker)).changed
    member_broker.crash()
    node = member_broker.ask(Service.CONSOLE, GetNode(), NodeView)
    assert node.role == "member"
    assert node.bundle_sequence > 0
    assert [holder.host for holder in node.key_holders] == ["atlas"]


def test_older_bundle_is_rejected(broker: InProcessBroker, member_broker: InProcessBroker) -> None:
    """A replayed bundle must not undo a revocation."""
    old = fetch_trust_bundle(broker)
    enroll_host_by_invite(broker, "pi")
    broker.ask(Service.CONSOLE, RevokeMember("pi", "lost", "root"), RevocationAnswer)
    install_trust_bundle(member_broker, fetch_trust_bundle(broker))
    with pytest.raises(BundleRejectedError, match="already has"):
        install_trust_bundle(member_broker, old)


def test_different_bundle_with_same_sequence_is_rejected(
    broker: InProcessBroker, member_broker: InProcessBroker
) -> None:
    raw = fetch_trust_bundle(broker)
    install_trust_bundle(member_broker, raw)
    issuer = broker.subsystems.authority.keys.issuer
    assert issuer is not None
    body = decode_untagged_struct(
        decode_untagged_struct(raw, SignedTrustBundle).body, TrustBundleContents
    )
    other = msgspec.structs.replace(body, revoked_serials=("ab",))
    with pytest.raises(BundleRejectedError, match="different content"):
        install_trust_bundle(member_broker, encode_untagged_struct(sign_bundle(issuer, other)))


def test_bundle_signed_by_foreign_ca_is_rejected(
    broker: InProcessBroker, member_broker: InProcessBroker, home: Path
) -> None:
    """A bundle is verified against the pinned root, not the certificate it embeds."""
    (home / "c").mkdir()
    foreign = InProcessBroker.create_with_new_mesh(home / "c")
    issuer = foreign.subsystems.authority.keys.issuer
    assert issuer is not None
    body = decode_untagged_struct(
        decode_untagged_struct(fetch_trust_bundle(broker), SignedTrustBundle).body,
        TrustBundleContents,
    )
    with pytest.raises(BundleRejectedError):
        install_trust_bundle(member_broker, encode_untagged_struct(sign_bundle(issuer, body)))


def test_locked_primary_serves_its_last_bundle(broker: InProcessBroker) -> None:
    raw = fetch_trust_bundle(broker)
    broker.ask(Service.CONSOLE, LockAuthority("root"), CAInfoView)
    assert fetch_trust_bundle(broker) == raw


def test_revocation_adds_serial_to_crl_and_increases_crl_number(broker: InProcessBroker) -> None:
    first = broker.ask(Service.GATEWAY, GetCACertificatesAndCRLs(), CACertificatesAndCRLsReply)
    assert first.crl_number > 0
    assert (
        broker.ask(Service.GATEWAY, GetCACertificatesAndCRLs(), CACertificatesAndCRLsReply).crl
        == first.crl
    )
    serial = get_issued_certificate(enroll_host_by_invite(broker, "pi")).serial
    broker.ask(Service.CONSOLE, RevokeMember("pi", "lost", "root"), RevocationAnswer)
    second = broker.ask(Service.GATEWAY, GetCACertificatesAndCRLs(), CACertificatesAndCRLsReply)
    assert second.crl_number > first.crl_number
    assert bytes.fromhex(serial) in second.crl
    mesh = broker.ask(Service.GATEWAY, GetPublicMeshInfo(), PublicMeshInfoReply)
    assert hashlib.sha256(mesh.root).hexdigest() == mesh.pin == broker.creation.pin


def make_heartbeat_request(
    issued: IssuedCertificateChain, pin: str, **fields: object
) -> RecordHeartbeat:
    """Return a heartbeat request from the member nas."""
    values: dict[str, object] = {
        "peer": peer_from_certificate(issued, "nas"),
        "pin": pin,
        "served_serial": issued.serial,
        "served_not_after": None,
        "served": "served",
        "endpoint": None,
        "clock": wall_clock_s(),
        "bundle_sequence": 0,
        "term": 1,
        **fields,
    }
    return RecordHeartbeat(**values)  # type: ignore[arg-type]  # fields are those of the struct


def test_repeated_heartbeats_add_no_journal_rows(broker: InProcessBroker) -> None:
    issued = get_issued_certificate(enroll_host_by_invite(broker, "nas"))
    fetch_trust_bundle(broker)
    beat = make_heartbeat_request(issued, broker.creation.pin)
    broker.ask(Service.GATEWAY, beat, HeartbeatAnswer)
    before = broker.ledger.head.sequence
    answers = [broker.ask(Service.GATEWAY, beat, HeartbeatAnswer) for _ in range(5)]
    answer = answers[-1]
    assert answer.valid
    assert answer.primary is not None
    assert answer.primary.host == "atlas"
    assert broker.ledger.head.sequence == before


def test_heartbeat_with_wrong_root_fingerprint_is_answered_as_invalid(
    broker: InProcessBroker,
) -> None:
    issued = get_issued_certificate(enroll_host_by_invite(broker, "nas"))
    answer = broker.ask(Service.GATEWAY, make_heartbeat_request(issued, "00" * 32), HeartbeatAnswer)
    assert not answer.valid


def test_heartbeat_can_change_addresses_but_not_server_name(broker: InProcessBroker) -> None:
    issued = get_issued_certificate(enroll_host_by_invite(broker, "nas"))
    moved = NodeEndpoint("nas", ("127.0.0.77",), 1, 2, "atlas.home.internal")
    beat = make_heartbeat_request(issued, broker.creation.pin, endpoint=moved)
    broker.ask(Service.GATEWAY, beat, HeartbeatAnswer)
    row = broker.ledger.member_by_host("nas")
    assert row is not None
    assert row.endpoint.addresses == ("127.0.0.77",)
    assert row.endpoint.server_name == "nas.home.internal"


def test_member_last_seen_state_survives_restart_once_written_to_disk(
    broker: InProcessBroker,
) -> None:
    answer = enroll_host_by_invite(broker, "nas")
    beat = make_heartbeat_request(get_issued_certificate(answer), broker.creation.pin)
    broker.ask(Service.GATEWAY, beat, HeartbeatAnswer)
    batch = broker.dispatcher.start_request_batch()
    PeriodicTasks(broker.subsystems).run(batch, boottime_ms(), wall_clock_s())
    broker.dispatcher.finish(batch, [])
    broker.crash()
    seen = broker.subsystems.node.presence.get(answer.member_id)
    assert seen is not None
    assert seen.served == "served"


def test_node_sends_heartbeats_to_every_ca_key_holder_except_itself(
    member_broker: InProcessBroker, broker: InProcessBroker
) -> None:
    note = ReportOwnCertificate(
        True, "ab", wall_clock_s(), UnixSeconds(wall_clock_s() + 99), "installed", ""
    )
    member_broker.ask(Service.RENEWAL, note, Ack)
    plan = member_broker.ask(Service.HEARTBEAT, GetHeartbeatPlan(), HeartbeatPlan)
    assert [target.host for target in plan.targets] == ["atlas"]
    broker.ask(Service.RENEWAL, note, Ack)
    assert broker.ask(Service.HEARTBEAT, GetHeartbeatPlan(), HeartbeatPlan).targets == ()


def test_heartbeat_reply_triggers_bundle_sync_and_updates_primary_address(
    member_broker: InProcessBroker,
) -> None:
    moved = NodeEndpoint("atlas", ("127.0.0.5",), 7642, 7643, "atlas.home.internal")
    answer = HeartbeatAnswer(True, moved, 1, 9, wall_clock_s(), 10_000)
    member_broker.ask(Service.HEARTBEAT, ReportHeartbeatReply("atlas", answer), Ack)
    assert BundleChanged(9) in member_broker.events
    node = member_broker.ask(Service.CONSOLE, GetNode(), NodeView)
    assert node.mesh is not None
    assert node.mesh.primary == moved
    with pytest.raises(NotAMemberError):
        member_broker.ask(Service.HEARTBEAT, ReportHeartbeatReply("mallory", answer), Ack)


def test_running_broker_detects_that_node_has_joined(home: Path, broker: InProcessBroker) -> None:
    settings = make_broker_settings(node={"name": "pi"})
    paths = resolve_node_paths(home / "d" / "certmesh.toml", settings)
    paths.data.mkdir()
    subsystems = build_subsystems(settings, paths, Ledger.open(paths.ledger, node="pi"))
    fresh = InProcessBroker(paths, settings, broker.creation, subsystems)
    assert fresh.ask(Service.CONSOLE, GetNode(), NodeView).role == "none"
    membership = broker.subsystems.node.membership
    assert membership is not None
    joined: Membership = msgspec.structs.replace(membership, host="pi", member_id="ab")
    write_membership(paths, joined)
    batch = fresh.dispatcher.start_request_batch()
    PeriodicTasks(subsystems).run(batch, boottime_ms(), wall_clock_s())
    assert RoleChanged("member", 1) in fresh.dispatcher.finish(batch, [])
    assert fresh.ask(Service.CONSOLE, GetNode(), NodeView).role == "member"
