"""Unlocking the CA with a TOTP code: replay protection and a persistent attempt limit."""

import base64
from collections.abc import Iterator
from pathlib import Path

import pytest

from broker.common.errors import (
    BadCredentialError,
    LedgerDamagedError,
    NotFoundError,
    ThrottledError,
)
from broker.server.authority.signing.unlock import WRONG_CODE_WINDOW_S, WRONG_CODES_MAX
from broker.server.rules.pki.totp import STEP_S
from broker.wire.authority.ca import CAInfoView, LockAuthority
from broker.wire.authority.key_slots import KeySlotChangeReply, UnlockWithTOTP
from broker.wire.ids import Service
from broker.wire.reasons import Reason
from tests.support.errors import has_reason
from tests.support.mesh.in_process_broker import InProcessBroker
from tests.support.mesh.in_process_mesh import FakeClock, install_fake_clock
from tests.support.mesh.key_slot_helpers import (
    get_newest_key_slot_id,
    get_permission_bits,
    make_add_key_slot_request,
    make_remove_key_slot_request,
    send_key_slot_request,
)
from tests.support.mesh.totp import totp_code_for_step


@pytest.fixture
def clock() -> Iterator[FakeClock]:
    """A clock that advances only when the test moves it."""
    with install_fake_clock() as found:
        yield found


@pytest.fixture
def broker(home: Path, clock: FakeClock) -> InProcessBroker:
    """A primary created under the manual clock."""
    assert clock.jump_s == 0
    return InProcessBroker.create_with_new_mesh(home)


def decode_totp_secret(answer: KeySlotChangeReply) -> bytes:
    """Decode the TOTP secret from the reply to adding a slot."""
    text = answer.totp_key.replace(" ", "")
    return base64.b32decode(text + "=" * (-len(text) % 8))


def restart_locked_with_totp_slot(broker: InProcessBroker) -> bytes:
    """Add a TOTP slot, restart with the CA locked, and return the TOTP secret."""
    secret = decode_totp_secret(send_key_slot_request(broker, make_add_key_slot_request("totp")))
    broker.paths.ca_unlock_secret_file.unlink(missing_ok=True)
    broker.crash()
    return secret


def unlock_with_totp_code(broker: InProcessBroker, code: str) -> str:
    """Try to unlock the CA with a TOTP code and return the resulting lock state."""
    request = UnlockWithTOTP(code, "ann")
    return broker.ask(Service.CONSOLE, request, CAInfoView).state


def current_totp_code(secret: bytes, clock: FakeClock, off: int = 0) -> str:
    """Return the current TOTP code, shifted by `off` time steps."""
    return totp_code_for_step(secret, int(clock.wall()) // STEP_S + off)


def make_wrong_totp_code(secret: bytes, clock: FakeClock) -> str:
    """Return a six-digit code that is not currently valid."""
    right = {current_totp_code(secret, clock, off) for off in (-1, 0, 1)}
    return next(guess for guess in ("000000", "111111", "222222", "333333") if guess not in right)


def test_valid_totp_code_unlocks_ca(broker: InProcessBroker, clock: FakeClock) -> None:
    secret = restart_locked_with_totp_slot(broker)
    assert unlock_with_totp_code(broker, current_totp_code(secret, clock)) == "unlocked"
    slot = get_newest_key_slot_id(broker, "totp")
    last = broker.ledger.list_audit_rows(0, 1000)[-1]
    assert (last.event, last.actor, slot.encode() in last.payload) == ("ca.unlocked", "ann", True)
    assert (
        get_permission_bits(broker.paths.ca_unlock_secret_file.with_name(f"totp-{slot}")) == 0o600
    )


def test_totp_code_cannot_be_reused_even_after_crash(
    broker: InProcessBroker, clock: FakeClock
) -> None:
    secret = restart_locked_with_totp_slot(broker)
    code, earlier = current_totp_code(secret, clock), current_totp_code(secret, clock, -1)
    assert unlock_with_totp_code(broker, code) == "unlocked"
    for crash in (False, True):
        broker.crash() if crash else _lock_ca(broker)
        for used in (code, earlier):
            with pytest.raises(BadCredentialError, check=has_reason(Reason.TOTP_REJECTED)):
                unlock_with_totp_code(broker, used)
    clock.advance(STEP_S * 1000)
    assert unlock_with_totp_code(broker, current_totp_code(secret, clock)) == "unlocked"


def _lock_ca(broker: InProcessBroker) -> None:
    broker.ask(Service.CONSOLE, LockAuthority("ann"), CAInfoView)


def test_limit_on_wrong_totp_codes_survives_a_restart(
    broker: InProcessBroker, clock: FakeClock
) -> None:
    secret = restart_locked_with_totp_slot(broker)
    for _ in range(WRONG_CODES_MAX):
        with pytest.raises(BadCredentialError):
            unlock_with_totp_code(broker, make_wrong_totp_code(secret, clock))
    for crash in (False, True):
        if crash:
            broker.crash()
        with pytest.raises(ThrottledError):
            unlock_with_totp_code(broker, current_totp_code(secret, clock))
    clock.advance(WRONG_CODE_WINDOW_S * 1000)
    assert unlock_with_totp_code(broker, current_totp_code(secret, clock)) == "unlocked"
    events = [row.event for row in broker.ledger.list_audit_rows(0, 1000)]
    assert events.count("ca.unlock_failed") == WRONG_CODES_MAX


def test_limit_on_wrong_totp_codes_survives_replacing_the_key_slot(
    broker: InProcessBroker, clock: FakeClock
) -> None:
    secret = restart_locked_with_totp_slot(broker)
    for _ in range(WRONG_CODES_MAX):
        with pytest.raises(BadCredentialError):
            unlock_with_totp_code(broker, make_wrong_totp_code(secret, clock))
    send_key_slot_request(
        broker, make_remove_key_slot_request(get_newest_key_slot_id(broker, "totp"))
    )
    secret = restart_locked_with_totp_slot(broker)
    with pytest.raises(ThrottledError):
        unlock_with_totp_code(broker, current_totp_code(secret, clock))


@pytest.mark.parametrize("defect", ["group-readable", "missing", "another"])
def test_unusable_totp_slot_file_is_reported_as_damage_not_wrong_code(
    broker: InProcessBroker, clock: FakeClock, defect: str
) -> None:
    secret = restart_locked_with_totp_slot(broker)
    path = broker.paths.ca_unlock_secret_file.with_name(
        f"totp-{get_newest_key_slot_id(broker, 'totp')}"
    )
    match defect:
        case "group-readable":
            path.chmod(0o640)
        case "missing":
            path.unlink()
        case _:
            path.write_bytes(bytes(32))
    for _ in range(WRONG_CODES_MAX + 1):
        with pytest.raises(LedgerDamagedError):
            unlock_with_totp_code(broker, current_totp_code(secret, clock))


def test_unlock_by_code_without_totp_slot_raises_not_found(broker: InProcessBroker) -> None:
    with pytest.raises(NotFoundError, match="TOTP"):
        unlock_with_totp_code(broker, "123456")
    assert broker.subsystems.node.is_ca_unlocked()
    broker.paths.ca_unlock_secret_file.unlink()
    broker.crash()
    with pytest.raises(NotFoundError, match="TOTP"):
        unlock_with_totp_code(broker, "123456")
