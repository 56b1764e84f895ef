"""Adding and removing CA key slots: authorization, file permissions and crash safety."""

import os
import re
import secrets
from pathlib import Path

import pytest
from msgspec.structs import replace

from broker.common.errors import (
    BadPassphraseError,
    BusyError,
    ConflictError,
    ForbiddenError,
    NameNotAllowedError,
    NotFoundError,
    StorageError,
    ThrottledError,
)
from broker.common.runtime.files import fsync_directory
from broker.server.authority.keys import vault as vault_module
from broker.server.authority.keys.key_slot_secret_files import (
    SYSTEMD_CREDENTIAL_NAME,
    SYSTEMD_DIRECTORY,
)
from broker.server.authority.keys.vault import load_ca_key_directory
from broker.server.engine.core.logic.lockout import FailedAttemptLimiter
from broker.server.rules.pki.seal import decrypt_root_key, unlock_ca_keys_with_passphrase
from broker.wire.authority.ca import CAInfoView, GetCAInfo
from broker.wire.authority.key_slots import KeySlotChangeReply, SlotKind
from broker.wire.ids import Service
from broker.wire.journal.facts import PolicyChanged
from tests.support.mesh.in_process_broker import PASSPHRASE, InProcessBroker
from tests.support.mesh.key_slot_helpers import (
    SECOND_PASSPHRASE,
    finish_background_job,
    get_newest_key_slot_id,
    get_permission_bits,
    key_slot_kinds,
    list_unlock_credential_files,
    make_add_key_slot_request,
    make_remove_key_slot_request,
    send_key_slot_request,
    submit_admin_request,
    unwrap_single_reply,
)
from tests.support.mesh.storage_failure_helpers import simulate_full_disk

INITIAL_SLOT_KINDS = ["passphrase", "credential", "recovery"]
"""The kinds of slot that `certmesh init` creates."""


@pytest.fixture
def broker(home: Path) -> InProcessBroker:
    """A primary whose CA unlocks with a passphrase or a credential file."""
    return InProcessBroker.create_with_new_mesh(home)


def read_ca_event_names(broker: InProcessBroker) -> list[str]:
    """Return the events about the CA, oldest first."""
    rows = broker.ledger.list_audit_rows(0, 1000)
    return [row.event for row in rows if row.event.startswith("ca.")]


def get_ca_lock_state(broker: InProcessBroker) -> str:
    """Return whether the CA is "locked" or "unlocked"."""
    return broker.ask(Service.CONSOLE, GetCAInfo(), CAInfoView).state


def passphrase_unlocks_ca(broker: InProcessBroker, passphrase: str) -> bool:
    """Return whether this passphrase unlocks the CA keys on disk."""
    vault = load_ca_key_directory(broker.paths.authority)
    assert vault is not None
    try:
        unlock_ca_keys_with_passphrase(vault.sealed, passphrase.encode())
    except BadPassphraseError:
        return False
    return True


def test_passphrase_is_changed_by_adding_new_slot_and_removing_old(broker: InProcessBroker) -> None:
    first = get_newest_key_slot_id(broker, "passphrase")
    added = send_key_slot_request(
        broker, make_add_key_slot_request("passphrase", new=SECOND_PASSPHRASE)
    )
    assert (
        passphrase_unlocks_ca(broker, PASSPHRASE),
        passphrase_unlocks_ca(broker, SECOND_PASSPHRASE),
    ) == (
        True,
        True,
    )
    assert added.note == ""
    send_key_slot_request(broker, make_remove_key_slot_request(first, SECOND_PASSPHRASE))
    assert (
        passphrase_unlocks_ca(broker, PASSPHRASE),
        passphrase_unlocks_ca(broker, SECOND_PASSPHRASE),
    ) == (
        False,
        True,
    )
    vault = load_ca_key_directory(broker.paths.authority)
    assert vault is not None
    assert decrypt_root_key(vault.sealed, SECOND_PASSPHRASE.encode())
    assert read_ca_event_names(broker)[-2:] == ["ca.slot_added", "ca.slot_removed"]


def test_slot_change_with_wrong_passphrase_changes_nothing(broker: InProcessBroker) -> None:
    before = (broker.paths.authority / "keys.sealed").read_bytes()
    wrong = PASSPHRASE + "x"
    requests = (
        make_add_key_slot_request("passphrase", passphrase=wrong, new=SECOND_PASSPHRASE),
        make_add_key_slot_request("totp", passphrase=wrong),
        make_add_key_slot_request("systemd", passphrase=wrong),
        make_remove_key_slot_request(get_newest_key_slot_id(broker, "credential"), wrong),
    )
    for request in requests:
        with pytest.raises(BadPassphraseError):
            send_key_slot_request(broker, request)
    assert (broker.paths.authority / "keys.sealed").read_bytes() == before
    assert list_unlock_credential_files(broker) == {"ca-unlock"}
    assert read_ca_event_names(broker)[-4:] == ["ca.unlock_failed"] * 4


def test_removing_passphrase_slot_requires_another_working_passphrase(
    broker: InProcessBroker,
) -> None:
    first = get_newest_key_slot_id(broker, "passphrase")
    send_key_slot_request(
        broker, make_add_key_slot_request("passphrase", new=SECOND_PASSPHRASE + "typo")
    )
    for unproved in (SECOND_PASSPHRASE, PASSPHRASE):
        with pytest.raises(BadPassphraseError):
            send_key_slot_request(broker, make_remove_key_slot_request(first, unproved))
    assert passphrase_unlocks_ca(broker, PASSPHRASE)


def test_wrong_passphrases_for_slot_changes_are_rate_limited(broker: InProcessBroker) -> None:
    broker.subsystems.core.limiter = FailedAttemptLimiter(2, 60_000)
    for _ in range(2):
        with pytest.raises(BadPassphraseError):
            send_key_slot_request(broker, make_add_key_slot_request("totp", passphrase="guess"))
    with pytest.raises(ThrottledError):
        send_key_slot_request(broker, make_add_key_slot_request("totp"))
    with pytest.raises(ThrottledError):
        send_key_slot_request(
            broker, make_remove_key_slot_request(get_newest_key_slot_id(broker, "credential"))
        )


@pytest.mark.parametrize("new", ["short", "", "x" * 257])
def test_new_passphrase_with_invalid_length_is_rejected(broker: InProcessBroker, new: str) -> None:
    with pytest.raises(NameNotAllowedError):
        send_key_slot_request(broker, make_add_key_slot_request("passphrase", new=new))
    assert key_slot_kinds(broker) == INITIAL_SLOT_KINDS


def test_last_passphrase_slot_and_unknown_slot_cannot_be_removed(broker: InProcessBroker) -> None:
    with pytest.raises(ConflictError, match="last passphrase"):
        send_key_slot_request(
            broker, make_remove_key_slot_request(get_newest_key_slot_id(broker, "passphrase"))
        )
    with pytest.raises(NotFoundError):
        send_key_slot_request(broker, make_remove_key_slot_request("00" * 8))


def test_removing_credential_slot_deletes_file_and_ca_is_locked_after_restart(
    broker: InProcessBroker,
) -> None:
    send_key_slot_request(
        broker, make_remove_key_slot_request(get_newest_key_slot_id(broker, "credential"))
    )
    assert list_unlock_credential_files(broker) == set()
    assert get_ca_lock_state(broker) == "unlocked", "removing a slot must not lock the CA"
    broker.crash()
    assert get_ca_lock_state(broker) == "locked"


def test_readded_credential_slot_uses_new_secret(broker: InProcessBroker) -> None:
    old = broker.paths.ca_unlock_secret_file.read_bytes()
    send_key_slot_request(
        broker, make_remove_key_slot_request(get_newest_key_slot_id(broker, "credential"))
    )
    added = send_key_slot_request(broker, make_add_key_slot_request("credential"))
    assert added.secret_path == str(broker.paths.ca_unlock_secret_file)
    assert get_permission_bits(broker.paths.ca_unlock_secret_file) == 0o600
    assert broker.paths.ca_unlock_secret_file.read_bytes() != old
    broker.crash()
    assert get_ca_lock_state(broker) == "unlocked"
    broker.paths.ca_unlock_secret_file.write_bytes(old)
    broker.crash()
    assert get_ca_lock_state(broker) == "locked"


@pytest.mark.parametrize("kind", ["credential", "totp"])
def test_second_credential_or_totp_slot_is_rejected(
    broker: InProcessBroker, kind: SlotKind
) -> None:
    if kind == "totp":
        send_key_slot_request(broker, make_add_key_slot_request(kind))
    with pytest.raises(ConflictError, match="already"):
        send_key_slot_request(broker, make_add_key_slot_request(kind))


def test_recovery_slot_cannot_be_added_without_a_new_kit(broker: InProcessBroker) -> None:
    with pytest.raises(ConflictError, match="needs a new recovery kit"):
        send_key_slot_request(broker, make_add_key_slot_request("recovery"))


@pytest.mark.parametrize("kind", ["credential", "systemd", "peer"])
def test_key_slots_for_unattended_unlock_are_rejected_if_policy_forbids_them(
    broker: InProcessBroker, kind: SlotKind
) -> None:
    mesh = broker.ledger.mesh()
    assert mesh is not None
    batch = broker.dispatcher.start_request_batch()
    batch.append(PolicyChanged(replace(mesh.policy, unattended=False), ("unattended",)), "ann")
    broker.dispatcher.finish(batch, [])
    with pytest.raises(ForbiddenError, match="does not allow unattended"):
        send_key_slot_request(
            broker, make_add_key_slot_request(kind, peer="nas" if kind == "peer" else "")
        )
    assert send_key_slot_request(broker, make_add_key_slot_request("totp")).slot_kind == "totp"


# systemd credentials.


def test_systemd_slot_unlocks_ca_from_credentials_directory(
    broker: InProcessBroker, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    send_key_slot_request(
        broker, make_remove_key_slot_request(get_newest_key_slot_id(broker, "credential"))
    )
    added = send_key_slot_request(broker, make_add_key_slot_request("systemd"))
    secret_file = Path(added.secret_path)
    assert (get_permission_bits(secret_file), len(secret_file.read_bytes())) == (0o600, 32)
    secret = secret_file.read_bytes()
    secret_file.unlink()
    broker.crash()
    assert get_ca_lock_state(broker) == "locked"
    given = tmp_path / SYSTEMD_CREDENTIAL_NAME
    given.write_bytes(secret)
    given.chmod(0o440)  # the mode shown for a file with an ACL
    monkeypatch.setenv(SYSTEMD_DIRECTORY, str(tmp_path))
    broker.crash()
    assert get_ca_lock_state(broker) == "unlocked"
    given.chmod(0o444)
    broker.crash()
    assert get_ca_lock_state(broker) == "locked"


def test_systemd_slot_unlocks_ca_when_credential_file_is_corrupt(
    broker: InProcessBroker, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each unlock method is tried even if an earlier one fails."""
    added = send_key_slot_request(broker, make_add_key_slot_request("systemd"))
    (tmp_path / SYSTEMD_CREDENTIAL_NAME).write_bytes(Path(added.secret_path).read_bytes())
    (tmp_path / SYSTEMD_CREDENTIAL_NAME).chmod(0o400)
    monkeypatch.setenv(SYSTEMD_DIRECTORY, str(tmp_path))
    broker.paths.ca_unlock_secret_file.write_bytes(bytes(32))
    broker.crash()
    assert get_ca_lock_state(broker) == "unlocked"


# File permissions.


@pytest.mark.parametrize("mode", [0o604, 0o640, 0o620, 0o666])
def test_credential_file_accessible_to_others_is_not_used(
    broker: InProcessBroker, mode: int
) -> None:
    """Another user could have read or replaced the credential file."""
    broker.paths.ca_unlock_secret_file.chmod(mode)
    broker.crash()
    assert get_ca_lock_state(broker) == "locked"
    broker.paths.ca_unlock_secret_file.chmod(0o600)
    broker.crash()
    assert get_ca_lock_state(broker) == "unlocked"


@pytest.mark.skipif(os.geteuid() != 0, reason="chown requires root")
def test_credential_file_owned_by_another_user_is_not_used(broker: InProcessBroker) -> None:
    os.chown(broker.paths.ca_unlock_secret_file, 65534, -1)
    broker.crash()
    assert get_ca_lock_state(broker) == "locked"


def test_missing_credential_file_leaves_ca_locked(broker: InProcessBroker) -> None:
    """There is no fallback to a key derived from the machine ID or other public data."""
    broker.paths.ca_unlock_secret_file.unlink()
    broker.crash()
    assert get_ca_lock_state(broker) == "locked"


def test_fifo_as_credential_file_does_not_block_startup(broker: InProcessBroker) -> None:
    broker.paths.ca_unlock_secret_file.unlink()
    os.mkfifo(broker.paths.ca_unlock_secret_file, 0o600)
    broker.crash()
    assert get_ca_lock_state(broker) == "locked"


# Crashes and full disks.


@pytest.mark.long
def test_crash_at_any_step_of_a_key_slot_change_leaves_the_ca_keys_usable(
    broker: InProcessBroker, monkeypatch: pytest.MonkeyPatch
) -> None:
    steps = {"left": 0}

    def fsync_or_simulate_power_cut(path: Path) -> None:
        steps["left"] -= 1
        if steps["left"] == 0:
            raise OSError(5, "power cut")
        fsync_directory(path)

    monkeypatch.setattr(vault_module, "fsync_directory", fsync_or_simulate_power_cut)
    for moment in range(1, 8):
        steps["left"] = moment
        try:
            send_key_slot_request(broker, make_add_key_slot_request("totp"))
        except StorageError:
            broker.crash()
        assert passphrase_unlocks_ca(broker, PASSPHRASE), (
            f"the vault does not unlock after a crash at step {moment}"
        )
        steps["left"] = 0
        if "totp" in key_slot_kinds(broker):
            send_key_slot_request(
                broker, make_remove_key_slot_request(get_newest_key_slot_id(broker, "totp"))
            )
        send_key_slot_request(broker, make_add_key_slot_request("totp"))
        send_key_slot_request(
            broker, make_remove_key_slot_request(get_newest_key_slot_id(broker, "totp"))
        )
    assert get_ca_lock_state(broker) == "unlocked"
    assert key_slot_kinds(broker) == INITIAL_SLOT_KINDS


def test_slot_is_not_added_if_journal_write_fails(
    broker: InProcessBroker, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert submit_admin_request(broker, make_add_key_slot_request("totp")) == []

    with simulate_full_disk(broker, monkeypatch), pytest.raises(StorageError, match="full"):
        unwrap_single_reply(finish_background_job(broker), KeySlotChangeReply)
    assert key_slot_kinds(broker) == INITIAL_SLOT_KINDS
    assert list_unlock_credential_files(broker) == {"ca-unlock"}
    code = send_key_slot_request(broker, make_add_key_slot_request("totp"))
    assert code.totp_key
    # The label has a timestamp because authenticator apps overwrite an entry with the same name.
    assert re.search(r"CA%20on%20atlas%20\d{4}-\d\d-\d\d%20\d\d%3A\d\d\?", code.totp_uri)


def test_slot_stays_removed_if_journal_write_fails(
    broker: InProcessBroker, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert (
        submit_admin_request(
            broker, make_remove_key_slot_request(get_newest_key_slot_id(broker, "credential"))
        )
        == []
    )

    with simulate_full_disk(broker, monkeypatch), pytest.raises(StorageError, match="full"):
        unwrap_single_reply(finish_background_job(broker), KeySlotChangeReply)
    assert key_slot_kinds(broker) == ["passphrase", "recovery"]
    assert (
        send_key_slot_request(broker, make_add_key_slot_request("credential")).slot_kind
        == "credential"
    )


def test_concurrent_slot_change_is_rejected_as_busy(broker: InProcessBroker) -> None:
    assert submit_admin_request(broker, make_add_key_slot_request("totp")) == []
    with pytest.raises(BusyError):
        send_key_slot_request(broker, make_add_key_slot_request("systemd"))
    unwrap_single_reply(finish_background_job(broker), KeySlotChangeReply)
    send_key_slot_request(broker, make_add_key_slot_request("systemd"))
    assert key_slot_kinds(broker) == [*INITIAL_SLOT_KINDS, "totp", "systemd"]


def test_retried_slot_request_creates_one_slot(broker: InProcessBroker) -> None:
    request_id = secrets.token_bytes(16)
    assert submit_admin_request(broker, make_add_key_slot_request("systemd"), request_id) == []
    assert submit_admin_request(broker, make_add_key_slot_request("systemd"), request_id) == []
    unwrap_single_reply(finish_background_job(broker), KeySlotChangeReply)
    assert key_slot_kinds(broker) == [*INITIAL_SLOT_KINDS, "systemd"]


@pytest.mark.parametrize("change_of", ["an addition", "a removal"])
def test_key_slot_change_fails_if_the_ca_files_were_replaced_concurrently(
    broker: InProcessBroker, change_of: str
) -> None:
    gone = make_remove_key_slot_request(get_newest_key_slot_id(broker, "credential"))
    assert (
        submit_admin_request(
            broker, gone if change_of == "a removal" else make_add_key_slot_request("systemd")
        )
        == []
    )
    vault = load_ca_key_directory(broker.paths.authority)
    broker.subsystems.authority.keys.vault = vault
    with pytest.raises(ConflictError, match="CA files changed"):
        unwrap_single_reply(finish_background_job(broker), KeySlotChangeReply)
    assert key_slot_kinds(broker) == INITIAL_SLOT_KINDS
    assert (
        send_key_slot_request(broker, make_add_key_slot_request("systemd")).slot_kind == "systemd"
    )


def test_slot_change_on_locked_ca_leaves_it_locked(broker: InProcessBroker) -> None:
    broker.paths.ca_unlock_secret_file.unlink()
    broker.crash()
    send_key_slot_request(broker, make_add_key_slot_request("passphrase", new=SECOND_PASSPHRASE))
    assert get_ca_lock_state(broker) == "locked"


def test_broker_serves_requests_during_passphrase_derivation(broker: InProcessBroker) -> None:
    assert (
        submit_admin_request(broker, make_add_key_slot_request("passphrase", new=SECOND_PASSPHRASE))
        == []
    )
    assert key_slot_kinds(broker) == INITIAL_SLOT_KINDS
    unwrap_single_reply(finish_background_job(broker), KeySlotChangeReply)
    assert key_slot_kinds(broker) == [*INITIAL_SLOT_KINDS, "passphrase"]


def test_credential_file_with_wrong_length_is_not_used(broker: InProcessBroker) -> None:
    broker.paths.ca_unlock_secret_file.write_bytes(bytes(31))
    broker.crash()
    assert get_ca_lock_state(broker) == "locked"
    broker.paths.ca_unlock_secret_file.write_bytes(bytes(33))
    broker.crash()
    assert get_ca_lock_state(broker) == "locked"
