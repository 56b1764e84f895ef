"""The commands that show, choose and find the members' copies of the backup."""

import shutil
from unittest.mock import Mock

import pytest
from msgspec.structs import astuple, replace

from broker.cli.commands.backup import diff as backup_diff
from broker.common.display import backup_copies, survival
from broker.common.runtime.exit_codes import Exit
from broker.wire.cluster.backup_copies import BackupCopies, BackupCopiesView, CopyHolder, HeldCopy
from tests.support.cli import sample_views
from tests.support.cli.fake_console import running_fake_console
from tests.support.cli.real_console import running_console
from tests.support.mesh.backup_helpers import take_backup
from tests.support.mesh.in_process_broker import InProcessBroker
from tests.support.mesh.in_process_mesh import install_fake_clock
from tests.support.mesh.rollover_mesh import RolloverMesh

COPY = HeldCopy("ab" * 32, sample_views.NOW - 7200, 99, 1, 7, "cd" * 32, "74afcdc2", "/a.cmbackup")
KEPT = BackupCopies("auto", (CopyHolder("pi", True, True, (COPY,), failure="the disk is full"),))
OLD_KIT = BackupCopies("auto", (CopyHolder("pi", True, False, (COPY,), needs_other_kit=True),))


@pytest.fixture
def backed_up(home):
    broker = InProcessBroker.create_with_new_mesh(home)
    broker.paths.settings.write_text('[node]\nname = "atlas"\n')
    file = take_backup(broker)
    broker.ledger.close()
    return broker.paths, file


@pytest.mark.parametrize("choice", ["a b c", "auto pi", "pi off"])
def test_ambiguous_choice_is_refused(certmesh, choice):
    assert certmesh("backup", "copies", *choice.split()).status == Exit.USAGE


@pytest.mark.parametrize("copies", [KEPT, OLD_KIT, BackupCopies("auto"), None])
def test_lone_primary_is_called_restorable_only_with_a_usable_copy(copies):
    view = sample_views.status(standbys=(), backup_copies=copies)
    assert ("restore" in survival.describe(view).text) == (copies is KEPT)


@pytest.mark.parametrize(
    ("holder", "is_enough"),
    [
        (CopyHolder("pi", True, True, (COPY,), is_current=True), True),
        (CopyHolder("pi", True, False, (COPY,), is_current=True), True),
        (CopyHolder("pi", True, True, (COPY,)), True),
        (CopyHolder("pi", True, True, (replace(COPY, created_at=1),)), False),
        (CopyHolder("pi", True, False, (COPY,)), False),
        (CopyHolder("pi", True, True), False),
        (*KEPT.holders, False),
        (*OLD_KIT.holders, False),
    ],
)
def test_status_urges_a_standby_only_without_a_current_copy(certmesh, console, holder, is_enough):
    view = sample_views.status(standbys=(), backup_copies=BackupCopies("auto", (holder,)))
    console.answer("GET", "/v1/status?*", view)
    done = certmesh("status")
    assert done.status == Exit.OK
    assert ("standby nominate" in done.out) != is_enough
    assert ("no standby" in done.out) != is_enough
    assert done.out.count("backup") == 1
    assert "no standby" in certmesh("status", "-v").out


@pytest.mark.parametrize("kept_at", [None, 1, COPY.created_at])
def test_member_leaves_the_advice_on_standbys_to_the_primary(certmesh, console, kept_at):
    node = sample_views.node(host="pi", role="member", key_holders=(sample_views.endpoint(),))
    view = sample_views.status(node=node, standbys=(), kept_backup_at=kept_at)
    console.answer("GET", "/v1/status?*", view)
    out = certmesh("status").out
    assert "standby nominate" not in out
    assert ("no standby" in out) == (kept_at != COPY.created_at)


@pytest.mark.parametrize("has_standby", [False, True])
def test_lack_of_a_keeper_is_mentioned_only_without_a_standby(has_standby):
    standbys = (sample_views.standby("nas"),) if has_standby else ()
    view = sample_views.status(standbys=standbys, backup_copies=BackupCopies("auto"))
    assert bool(backup_copies.summarize(view)) != has_standby


def test_turning_copies_on_names_the_risk_and_any_failure(certmesh, console):
    console.answer("GET", "/v1/backups/copies", BackupCopiesView(BackupCopies("off")))
    console.answer("POST", "/v1/backups/copies", BackupCopiesView(KEPT))
    done = certmesh("backup", "copies", "auto")
    assert "recovery kit" in done.err
    assert "pi: the disk is full" in done.out
    assert certmesh("backup", "copies", "auto", "--json").body["changed"]
    assert not certmesh("backup", "copies", "--json").body["changed"]


@pytest.mark.long
def test_stopped_member_lists_its_copy_and_notices_damage(certmesh, backed_up):
    paths, file = backed_up
    shutil.rmtree(paths.authority)
    paths.kept_backups.mkdir()
    (paths.home / "log").mkdir()
    copy = file.rename(paths.kept_backups / file.name)
    assert str(copy) in certmesh("backup", "list").out
    content = bytearray(copy.read_bytes())
    content[100] ^= 1
    copy.write_bytes(content)
    (entry,) = certmesh("backup", "list", "--json").body["backups"]
    assert "damaged" in entry["problem"]


@pytest.mark.long
@pytest.mark.parametrize(
    ("copies", "state"), [(KEPT, "ok"), (OLD_KIT, "warn"), (BackupCopies("auto"), "warn")]
)
def test_drill_warns_unless_another_disk_has_a_backup(certmesh, backed_up, copies, state):
    paths, _ = backed_up
    paths.run.mkdir(mode=0o700, exist_ok=True)
    with running_fake_console(paths.api_socket) as console:
        console.answer("GET", "/v1/status?limit=1", sample_views.status(backup_copies=copies))
        steps = certmesh("drill", "restore", "--json").body["steps"]
    assert {step["name"]: step["state"] for step in steps}["elsewhere"] == state


@pytest.mark.long
@pytest.mark.parametrize("command", [("verify",), ("restore", "--dry-run")])
def test_secret_alone_needs_a_pin_after_a_rollover(certmesh, home, command):
    with install_fake_clock() as clock:
        mesh = RolloverMesh.begin(home, clock, backup={"every": "0s"})
        mesh.start()
        mesh.run(120_000, until=lambda: mesh.status().trusting == mesh.status().members)
        mesh.finish()
        file, created = take_backup(mesh["atlas"].broker), mesh["atlas"].broker.creation
    (kit := home / "kit").touch(mode=0o600)
    kit.write_text(created.recovery)
    words = ("backup", *command, str(file), "--kit-file", str(kit), "--json")
    assert "backup.origin_unknown" in certmesh(*words).out
    assert certmesh(*words, "--pin", created.pin).body["origin"] == "fingerprint"
    assert certmesh(*words, "--pin", "ab" * 32).status == Exit.REFUSED


@pytest.mark.long
def test_drill_of_a_named_file_passes_although_no_backup_is_elsewhere(certmesh, home):
    broker = InProcessBroker.create_with_new_mesh(home)
    broker.paths.settings.write_text('[node]\nname = "atlas"\n')
    file, kit = str(take_backup(broker)), home / "kit.txt"
    kit.write_text(broker.creation.recovery)
    kit.chmod(0o600)
    with running_console(broker):
        for words, status, verdict in (
            ((file, "--kit-file", str(kit)), Exit.OK, "pass"),
            (("--kit-file", str(kit)), Exit.ATTENTION, "warn"),
            ((file,), Exit.ATTENTION, "warn"),
        ):
            done = certmesh("drill", "restore", *words, "--json")
            assert (done.status, done.body["verdict"]) == (status, verdict)
            assert {one["name"]: one["state"] for one in done.body["steps"]}["elsewhere"] == "warn"
        assert "own disk" in certmesh("drill", "restore", file, "--kit-file", str(kit)).out


@pytest.mark.parametrize(
    ("age_days", "is_current", "result"),
    [(2, False, "ok"), (200, True, "ok"), (200, False, "warn")],
)
def test_drill_warns_if_every_copy_is_long_out_of_date(
    home, monkeypatch, age_days, is_current, result
):
    copy = replace(COPY, created_at=sample_views.NOW - age_days * 86_400)
    copies = BackupCopies("auto", (CopyHolder("pi", True, is_current, (copy,), is_current),))
    ctx, atlas = Mock(paths=Mock(data=home)), Mock(host="atlas")
    ctx.create_api_client().get.return_value = sample_views.status(
        standbys=(), backup_copies=copies
    )
    monkeypatch.setattr(backup_diff, "load_own_membership", lambda _: atlas)
    assert astuple(backup_diff.check_other_disks(ctx, home, atlas))[1] == result


def test_copy_that_a_host_kept_before_it_became_a_standby_is_not_mentioned():
    view = sample_views.status(standbys=(sample_views.standby("nas"),))
    for host, is_mentioned in (("nas", False), ("pi", True)):
        copies = BackupCopies("auto", (CopyHolder(host, False, True, (COPY,)),))
        assert bool(backup_copies.summarize(replace(view, backup_copies=copies))) == is_mentioned
