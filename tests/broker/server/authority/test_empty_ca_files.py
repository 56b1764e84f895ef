"""CA files left empty by a power failure are restored, or reported with a recovery hint."""

from pathlib import Path

import pytest

from broker.common.errors import LedgerDamagedError
from broker.server.authority.keys.vault import ISSUING_FILE, KEYS_FILE, ROOT_FILE
from broker.server.rules.pki.authority import der_to_pem
from broker.wire.authority.ca import CAInfoView, GetCAInfo, UnlockAuthority
from broker.wire.authority.key_slots import AddKeySlot, KeySlotChangeReply, RemoveKeySlot
from broker.wire.ids import Service
from broker.wire.node import GetStatus, StatusView
from tests.support.mesh.deferred_replies import wait_for_deferred_reply
from tests.support.mesh.in_process_broker import PASSPHRASE, InProcessBroker


@pytest.fixture
def broker(home: Path) -> InProcessBroker:
    """A primary whose CA chain has been written to the trust directory."""
    primary = InProcessBroker.create_with_new_mesh(home)
    vault = primary.subsystems.authority.keys.vault
    assert vault is not None
    primary.paths.trust.mkdir()
    (primary.paths.trust / "ca.pem").write_text(der_to_pem(vault.issuing) + der_to_pem(vault.root))
    return primary


@pytest.mark.parametrize("lost", [(ROOT_FILE,), (ISSUING_FILE,), (ROOT_FILE, ISSUING_FILE)])
def test_empty_ca_certificate_files_are_restored_at_startup(
    broker: InProcessBroker, lost: tuple[str, ...]
) -> None:
    directory = broker.paths.authority
    before = {name: (directory / name).read_bytes() for name in lost}
    for name in lost:
        (directory / name).write_bytes(b"")
    broker.crash()
    assert {name: (directory / name).read_bytes() for name in lost} == before
    assert broker.subsystems.authority.keys.state == "unlocked"


def test_empty_sealed_key_file_fails_startup_with_restore_hint(broker: InProcessBroker) -> None:
    (broker.paths.authority / KEYS_FILE).write_bytes(b"")
    with pytest.raises(LedgerDamagedError) as refused:
        broker.crash()
    assert "certmesh backup restore FILE" in refused.value.hint


@pytest.mark.long
def test_empty_credential_file_causes_a_warning_until_its_key_slot_is_replaced(
    broker: InProcessBroker,
) -> None:

    def credential_warnings() -> list[str]:
        view = broker.ask(Service.CONSOLE, GetStatus(), StatusView)
        return [text for text in view.warnings if "locked after a restart" in text]

    assert credential_warnings() == []
    broker.paths.ca_unlock_secret_file.write_bytes(b"")
    broker.crash()
    secret = PASSPHRASE.encode()
    wait_for_deferred_reply(broker, UnlockAuthority(secret, "ann"), CAInfoView)
    [text] = credential_warnings()
    assert "certmesh ca slot remove ID, certmesh ca slot add credential" in text

    view = broker.ask(Service.CONSOLE, GetCAInfo(), CAInfoView)
    [lost] = [slot.slot_id for slot in view.slots if slot.kind == "credential"]
    wait_for_deferred_reply(broker, RemoveKeySlot(lost, secret, "ann"), KeySlotChangeReply)
    wait_for_deferred_reply(broker, AddKeySlot("credential", secret, "ann"), KeySlotChangeReply)
    broker.crash()
    assert broker.subsystems.authority.keys.state == "unlocked"
    assert credential_warnings() == []
