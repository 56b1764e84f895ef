"""`ca share-root-key`, and the commands that then open the root key with the recovery kit."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from broker.cli.context import CLIContext
from broker.common.runtime.exit_codes import Exit
from broker.server.rules.pki.recovery_kit import format_recovery_secret
from broker.wire.cluster.failover import PromoteNode, PromotionAnswer
from broker.wire.ids import Service
from tests.support.cli.real_console import running_console
from tests.support.mesh.backup_helpers import take_backup
from tests.support.mesh.failover_helpers import MakeMesh, stop_primary_and_await_failover
from tests.support.mesh.in_process_broker import PASSPHRASE
from tests.support.mesh.in_process_mesh import InProcessMesh
from tests.support.mesh.unshared_root_key import unshared_root_key

pytestmark = pytest.mark.long
SHARE = ("ca", "share-root-key", "--json")


@pytest.fixture
def real_mesh(make_mesh: MakeMesh) -> Iterator[InProcessMesh]:
    with unshared_root_key():
        mesh = make_mesh("birch", "cedar")
    mesh.nominate_standby("birch")
    mesh.run(2_000)
    with running_console(mesh["atlas"].broker), running_console(mesh["birch"].broker):
        yield mesh


@pytest.fixture
def kit(real_mesh: InProcessMesh, home: Path) -> tuple[str, str]:
    (home / "kit").write_text(f"secret\n    {real_mesh['atlas'].broker.creation.recovery}\n")
    return "--kit-file", str(home / "kit")


def test_declining_can_be_overruled_but_sharing_is_final(certmesh, kit) -> None:
    assert "only on atlas" in certmesh("ca", "show").out
    assert [certmesh(*SHARE, "--decline").body["changed"] for _ in range(2)] == [True, False]
    assert certmesh("ca", "show", "--json").body["root_key_sharing"] == "declined"
    assert certmesh(*SHARE, *kit, "--passphrase-file", "-", typed="wrong").status != Exit.OK
    assert [certmesh(*SHARE, *kit).body["changed"] for _ in range(2)] == [True, False]
    assert "on every key holder" in certmesh("ca", "show").out
    assert certmesh(*SHARE, "--decline").status == Exit.CONFLICT


def test_key_from_an_old_backup_serves_every_command(real_mesh, certmesh, kit, home) -> None:
    def birch(*words: str, typed: str = ""):
        return certmesh("--home", str(home / "birch"), *words, typed=typed)

    old, useless = (str(take_backup(real_mesh[host].broker)) for host in ("atlas", "birch"))
    stop_primary_and_await_failover(real_mesh)
    real_mesh.run(2_000)
    assert birch("backup", "verify", useless, *kit, "--json").body["has_root_key"] is False
    assert birch(*SHARE, *kit, "--backup", useless).body["code"] == "not_found"
    assert birch(*SHARE, *kit, "--backup", old).body["changed"]

    assert "--kit-file" in birch("ca", "renew").err
    assert birch("ca", "renew", *kit).status == Exit.OK
    assert birch("ca", "reissue", "--domain", "lan", *kit, "--json").body["reissued"]
    assert birch("ca", "request", str(home / "ca.csr"), *kit).status == Exit.OK
    start = ("ca", "rollover", "start", "--passphrase-file", "-", *kit, "--json")
    pin = birch(*start, typed=PASSPHRASE).body["next_pin"]
    assert real_mesh["birch"].broker.ledger.get_rollover_cross_certificate(pin)


def test_rollover_prompts_for_the_kit(real_mesh, certmesh, kit, home, monkeypatch) -> None:
    assert certmesh("ca", "share-root-key", *kit).status == Exit.OK
    real_mesh.run(2_000)
    stop_primary_and_await_failover(real_mesh)
    real_mesh.run(2_000)
    birch = real_mesh["birch"].broker
    lines = birch.creation.recovery.replace("-", "\n", 1)
    monkeypatch.setattr(CLIContext, "is_interactive", True)
    monkeypatch.setattr("click.prompt", lambda *_args, **_options: PASSPHRASE)
    start = ("ca", "rollover", "start", "--json")
    started = certmesh("--home", str(home / "birch"), *start, typed=lines)
    assert birch.ledger.get_rollover_cross_certificate(started.body["next_pin"])


@pytest.mark.parametrize("host", ["atlas", "birch"])
def test_kit_replaces_the_passphrase_of_a_locked_key_holder(certmesh, kit, home, host) -> None:
    def ca(*words: str):
        return certmesh("--home", str(home / host), "--yes", "ca", *words, typed="six new words")

    add, new = (
        ("slot", "add", "passphrase", "--new-passphrase-file", "-"),
        ("--passphrase-file", "-"),
    )
    (home / "wrong").write_text(format_recovery_secret(bytes(32)))
    old = ca("slot", "list", "--json").body["slots"][0]["slot_id"]
    assert ca("lock").status == Exit.OK
    assert ca(*add, "--kit-file", str(home / "wrong"), "--json").body["code"] == "bad_passphrase"
    assert ca("slot", "add", "totp", *kit).status == Exit.USAGE
    assert ca(*add, *kit).status == Exit.OK
    assert ca("unlock", *new).status == Exit.OK
    assert ca("slot", "remove", old, *new).status == Exit.OK
    assert (ca("request", str(home / "ca.csr"), *new).status == Exit.OK) == (host == "atlas")


@pytest.mark.parametrize("primaries", [("birch",), ("birch", "atlas")])
def test_rollover_never_skips_cross_signing_silently(real_mesh, certmesh, kit, home, primaries):
    certmesh(*SHARE, *kit)
    certmesh("ca", "root-key", "remove-passphrase", *kit)
    real_mesh.run(2_000)
    for host in primaries:
        request = PromoteNode(operator="ann", force=False, dry_run=False)
        real_mesh[host].ask(Service.CONSOLE, request, PromotionAnswer)
        real_mesh.run(8_000)
    start = ("--home", str(home / host), "ca", "rollover", "start", "--passphrase-file", "-")
    done = certmesh(*start, "--json", typed=PASSPHRASE)
    if host == "atlas":
        assert (done.status, "--kit-file" in done.out) == (Exit.CONFLICT, True)
        done = certmesh(*start, "--json", "--without-kit", typed=PASSPHRASE)
    assert (done.status, "ca.not_cross_signed" in done.out) == (Exit.OK, True)


def test_passphrase_copy_is_erased_and_added_again(certmesh, kit) -> None:
    def ca(*words: str):
        return certmesh("ca", *words, "--passphrase-file", "-", "--json", typed=PASSPHRASE)

    certmesh(*SHARE, *kit)
    assert certmesh("ca", "root-key", "remove-passphrase", *kit, "--json").body["changed"]
    assert "ca root-key add-passphrase" in ca("renew").body["hint"]
    assert ca("root-key", "add-passphrase", *kit).body["opens_with_passphrase"]
    assert ca("renew").status == Exit.OK
