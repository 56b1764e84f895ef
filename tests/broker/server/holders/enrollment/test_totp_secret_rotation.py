"""Rotating the TOTP secret: confirmation by code, replication, and encrypted storage."""

import base64
import secrets
from pathlib import Path

import pytest

from broker.common.clock import boottime_ms
from broker.common.errors import (
    BadCredentialError,
    CALockedError,
    ConflictError,
    ForbiddenError,
    LedgerDamagedError,
    NotPrimaryError,
    StorageError,
)
from broker.common.units import Millis
from broker.server.authority.keys.enrollment_secret import get_totp_enrollment_secret
from broker.server.authority.keys.state import PendingTOTPRotation
from broker.server.ledger.ledger import Ledger
from broker.server.rules.pki.totp import decrypt_totp_secret, encrypt_totp_secret
from broker.wire.authority.ca import CAInfoView, LockAuthority, UnlockAuthority
from broker.wire.base import ErrorReply
from broker.wire.hosts.enrollment import (
    EnrollmentView,
    FinishTOTPRotation,
    JoinAnswer,
    StartTOTPRotation,
    TOTPRotationView,
)
from broker.wire.ids import Service
from broker.wire.journal.facts import TOTPRotated
from tests.support.mesh.in_process_broker import (
    PASSPHRASE,
    InProcessBroker,
    get_issued_certificate,
    make_csr,
    make_join_request,
)
from tests.support.mesh.in_process_mesh import InProcessMesh, InProcessNode
from tests.support.mesh.totp import (
    confirm_totp_rotation,
    generate_totp_code,
    rotate_totp_secret,
    start_totp_rotation,
)
from tests.support.polling import eventually


@pytest.fixture
def broker(home: Path) -> InProcessBroker:
    """An in-process broker that does not require approval."""
    return InProcessBroker.create_with_new_mesh(home)


def join_with_totp_code(
    broker: InProcessBroker | InProcessNode, host: str, code: str
) -> JoinAnswer:
    """Join with a TOTP code from a random loopback address."""
    source = f"127.0.0.{secrets.randbelow(200) + 20}"
    request = make_join_request(host, make_csr(host), totp_code=code, source=source)
    return broker.ask(Service.GATEWAY, request, JoinAnswer)


def initial_totp_secret(broker: InProcessBroker) -> bytes:
    """Return the TOTP secret generated when the mesh was created."""
    return broker.subsystems.authority.keys.totp_secret


def test_wrong_confirmation_code_keeps_old_totp_secret_active(broker: InProcessBroker) -> None:
    old = initial_totp_secret(broker)
    new = start_totp_rotation(broker)
    with pytest.raises(BadCredentialError, match="old secret is still active"):
        confirm_totp_rotation(broker, "000000" if generate_totp_code(new) != "000000" else "111111")
    assert get_issued_certificate(
        join_with_totp_code(broker, "nas", generate_totp_code(old))
    ).serial
    confirm_totp_rotation(broker, generate_totp_code(new))
    assert get_totp_enrollment_secret(broker.subsystems.authority) == new


def test_only_new_totp_secret_is_accepted_after_rotation(broker: InProcessBroker) -> None:
    old, new = initial_totp_secret(broker), rotate_totp_secret(broker)
    with pytest.raises(BadCredentialError, match="wrong or has expired"):
        join_with_totp_code(broker, "nas", generate_totp_code(old))
    assert get_issued_certificate(
        join_with_totp_code(broker, "nas", generate_totp_code(new, 30))
    ).serial


def test_rotation_confirmation_code_cannot_be_reused_to_join(broker: InProcessBroker) -> None:
    new = start_totp_rotation(broker)
    code = generate_totp_code(new)
    confirm_totp_rotation(broker, code)
    with pytest.raises(BadCredentialError, match="already been used"):
        join_with_totp_code(broker, "nas", code)


def test_rotation_can_be_confirmed_in_time_step_already_used_by_join(
    broker: InProcessBroker,
) -> None:
    join_with_totp_code(broker, "nas", generate_totp_code(initial_totp_secret(broker)))
    new = rotate_totp_secret(broker)
    assert get_totp_enrollment_secret(broker.subsystems.authority) == new


def test_confirmation_code_may_contain_space(broker: InProcessBroker) -> None:
    new = start_totp_rotation(broker)
    code = generate_totp_code(new)
    confirm_totp_rotation(broker, f"{code[:3]} {code[3:]}")
    assert get_totp_enrollment_secret(broker.subsystems.authority) == new


def test_rotation_confirmation_with_same_request_id_is_idempotent(broker: InProcessBroker) -> None:
    new, request_id = start_totp_rotation(broker), secrets.token_bytes(16)
    console = broker.register_worker(Service.CONSOLE)
    confirmation = FinishTOTPRotation(generate_totp_code(new), "ann")
    first = broker.send(console, confirmation, EnrollmentView, request_id)
    assert broker.send(console, confirmation, EnrollmentView, request_id) == first


def test_second_rotation_confirmation_in_one_commit_batch_gets_a_conflict_error(
    broker: InProcessBroker,
) -> None:
    new, console = start_totp_rotation(broker), broker.register_worker(Service.CONSOLE)
    confirmation = FinishTOTPRotation(generate_totp_code(new), "ann")
    one, other = broker.dispatch_request_batch(
        [(console, confirmation, secrets.token_bytes(16)) for _ in range(2)]
    )
    assert isinstance(one.reply, EnrollmentView)
    assert isinstance(other.reply, ErrorReply)
    assert other.reply.code == "conflict"


def test_starting_rotation_again_discards_earlier_pending_secret(broker: InProcessBroker) -> None:
    first, second = start_totp_rotation(broker), start_totp_rotation(broker)
    with pytest.raises(BadCredentialError):
        confirm_totp_rotation(broker, generate_totp_code(first))
    confirm_totp_rotation(broker, generate_totp_code(second))
    assert get_totp_enrollment_secret(broker.subsystems.authority) == second


def test_unconfirmed_totp_secret_expires(broker: InProcessBroker) -> None:
    keys, new = broker.subsystems.authority.keys, start_totp_rotation(broker)
    keys.rotation = PendingTOTPRotation(new, Millis(boottime_ms()))
    with pytest.raises(ConflictError, match="nothing was changed"):
        confirm_totp_rotation(broker, generate_totp_code(new))
    assert keys.rotation is None


@pytest.mark.parametrize("how", ["restart", "lock"])
def test_unconfirmed_totp_secret_is_discarded_on_restart_or_lock(
    broker: InProcessBroker, how: str
) -> None:
    new = start_totp_rotation(broker)
    if how == "restart":
        broker.crash()
    else:
        broker.ask(Service.CONSOLE, LockAuthority("ann"), CAInfoView)
        unlock_ca(broker)
    with pytest.raises(ConflictError):
        confirm_totp_rotation(broker, generate_totp_code(new))


def unlock_ca(broker: InProcessBroker) -> None:
    """Unlock the CA with its passphrase and wait for the key derivation."""
    request = UnlockAuthority(PASSPHRASE.encode(), "ann")
    console, request_id = broker.register_worker(Service.CONSOLE), secrets.token_bytes(16)
    broker.dispatch_request_batch([(console, request, request_id)])

    def ca_is_unlocked() -> bool:
        for then, outcome in broker.subsystems.core.background.pop_completed_jobs():
            batch = broker.dispatcher.start_request_batch()
            then(batch, outcome)
            broker.dispatcher.finish(batch, [])
        return broker.subsystems.authority.keys.state == "unlocked"

    eventually(ca_is_unlocked)


@pytest.mark.parametrize("how", ["credential", "passphrase"])
def test_rotated_totp_secret_is_active_after_restart(broker: InProcessBroker, how: str) -> None:
    new = rotate_totp_secret(broker)
    if how == "passphrase":
        broker.paths.ca_unlock_secret_file.unlink()
    broker.crash()
    if how == "passphrase":
        unlock_ca(broker)
    assert get_totp_enrollment_secret(broker.subsystems.authority) == new
    assert get_issued_certificate(
        join_with_totp_code(broker, "nas", generate_totp_code(new, 30))
    ).serial


def test_totp_secret_is_never_stored_in_plaintext(broker: InProcessBroker) -> None:
    new = rotate_totp_secret(broker)
    text = base64.b32encode(new)
    for path in broker.paths.data.rglob("*"):
        if path.is_file():
            content = path.read_bytes()
            assert new not in content, path
            assert text not in content, path
    assert repr(PendingTOTPRotation(new, Millis(0))) == "PendingTOTPRotation(...)"


def test_totp_rotation_fails_while_ca_is_locked(broker: InProcessBroker) -> None:
    broker.ask(Service.CONSOLE, LockAuthority("ann"), CAInfoView)
    with pytest.raises(CALockedError):
        start_totp_rotation(broker)
    with pytest.raises(CALockedError):
        confirm_totp_rotation(broker, "123456")


def test_gateway_and_workers_cannot_rotate_totp_secret(broker: InProcessBroker) -> None:
    for service in (Service.GATEWAY, Service.APPROVAL, Service.RENEWAL):
        with pytest.raises(ForbiddenError):
            broker.ask(service, StartTOTPRotation("eve"), TOTPRotationView)


def test_failed_commit_keeps_old_secret_active_and_rotation_pending(
    broker: InProcessBroker, monkeypatch: pytest.MonkeyPatch
) -> None:
    old, new = initial_totp_secret(broker), start_totp_rotation(broker)

    def fail_with_full_disk(ledger: Ledger) -> None:
        ledger.rollback()
        raise StorageError("no space left on device")

    with monkeypatch.context() as patch:
        patch.setattr(Ledger, "commit", fail_with_full_disk)
        with pytest.raises(StorageError):
            confirm_totp_rotation(broker, generate_totp_code(new))
    assert get_totp_enrollment_secret(broker.subsystems.authority) == old
    confirm_totp_rotation(broker, generate_totp_code(new))
    assert get_totp_enrollment_secret(broker.subsystems.authority) == new


def test_pending_totp_rotation_survives_when_locking_the_ca_fails_to_commit(
    broker: InProcessBroker, monkeypatch: pytest.MonkeyPatch
) -> None:
    new = start_totp_rotation(broker)

    def fail_with_full_disk(ledger: Ledger) -> None:
        ledger.rollback()
        raise StorageError("no space left on device")

    with monkeypatch.context() as patch:
        patch.setattr(Ledger, "commit", fail_with_full_disk)
        with pytest.raises(StorageError):
            broker.ask(Service.CONSOLE, LockAuthority("ann"), CAInfoView)
    confirm_totp_rotation(broker, generate_totp_code(new))
    assert get_totp_enrollment_secret(broker.subsystems.authority) == new


def test_undecryptable_totp_secret_rejects_joins_instead_of_using_old_secret(
    broker: InProcessBroker,
) -> None:
    subsystems = broker.subsystems
    batch = broker.dispatcher.start_request_batch()
    sealed = encrypt_totp_secret(
        b"\1" * 32,
        subsystems.node.require_active_primary_role().mesh_id,
        b"\2" * 20,
        subsystems.core.random_bytes,
    )
    batch.append(TOTPRotated(sealed.nonce, sealed.ciphertext), "eve")
    broker.dispatcher.finish(batch, [])
    with pytest.raises(LedgerDamagedError) as raised:
        join_with_totp_code(broker, "nas", generate_totp_code(initial_totp_secret(broker)))
    assert "certmesh enrollment rotate-totp" in raised.value.hint
    rotate_totp_secret(broker)


@pytest.mark.parametrize(
    ("key", "mesh_id", "nonce"),
    [
        (b"\2" * 32, "aa", None),
        (b"\1" * 32, "bb", None),
        (b"\1" * 32, "aa", b""),
        (b"\1" * 32, "aa", b"\0" * 12),
    ],
)
def test_decrypting_the_totp_secret_fails_with_the_wrong_key_mesh_id_or_nonce(
    key: bytes, mesh_id: str, nonce: bytes | None
) -> None:
    sealed = encrypt_totp_secret(b"\1" * 32, "aa", b"\3" * 20, lambda size: b"\7" * size)
    assert decrypt_totp_secret(b"\1" * 32, "aa", (sealed.nonce, sealed.ciphertext)) == b"\3" * 20
    assert (
        decrypt_totp_secret(
            key, mesh_id, (sealed.nonce if nonce is None else nonce, sealed.ciphertext)
        )
        is None
    )
    assert decrypt_totp_secret(b"\1" * 32, "aa", (sealed.nonce, b"")) is None


@pytest.mark.long
def test_standby_uses_rotated_totp_secret_after_takeover(mesh: InProcessMesh) -> None:
    old = initial_totp_secret(mesh["atlas"].broker)
    new = rotate_totp_secret(mesh["atlas"])
    with pytest.raises(NotPrimaryError):
        start_totp_rotation(mesh["birch"])
    mesh.run(5_000, until=lambda: mesh.lag("birch") == 0)
    mesh["atlas"].down = True
    mesh.run(60_000, until=lambda: mesh.is_active_primary(mesh["birch"]))
    birch = mesh["birch"].broker.subsystems.authority
    assert birch.keys.totp_secret == old
    assert get_totp_enrollment_secret(birch) == new


@pytest.mark.long
def test_later_totp_secret_rotation_wins_on_both_nodes_after_a_partition_heals(
    mesh: InProcessMesh,
) -> None:
    atlas, birch = mesh["atlas"], mesh["birch"]
    mesh.run(5_000, until=lambda: mesh.lag("birch") == 0)
    lost = start_totp_rotation(atlas)
    mesh.cuts.update({("atlas", "birch"), ("atlas", "cedar")})
    confirm_totp_rotation(atlas, generate_totp_code(lost))
    mesh.run(120_000, until=lambda: mesh.is_active_primary(birch))
    kept = rotate_totp_secret(birch)
    mesh.cuts.clear()
    mesh.run(120_000, until=lambda: atlas.role == "standby" and mesh.lag("atlas") == 0)
    for node in (atlas, birch):
        mesh_row = node.broker.ledger.mesh()
        opened = node.broker.subsystems.authority.keys.opened
        assert mesh_row is not None
        assert opened is not None
        assert decrypt_totp_secret(opened.wrapping_key, mesh_row.mesh_id, mesh_row.totp_box) == kept
