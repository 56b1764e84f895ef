"""`ca slot add recovery` switches to a kit only after the operator has it."""

import pytest

from broker.cli.context import CLIContext
from broker.common.runtime.exit_codes import Exit
from tests.support.mesh.backup_helpers import run_backups_in_process
from tests.support.mesh.in_process_broker import PASSPHRASE

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("real_broker")]
ADD = ("ca", "slot", "add", "recovery")
WITH_PASSPHRASE = (*ADD, "--passphrase-file", "-")


def get_kit_id(certmesh):
    return certmesh("ca", "show", "--json").body["kit_id"]


def test_printed_kit_makes_the_next_one_which_opens_new_backups(real_broker, certmesh, home):
    run_backups_in_process(real_broker)
    first = get_kit_id(certmesh)
    certmesh("backup", "create")
    printed = certmesh(*WITH_PASSPHRASE, typed=PASSPHRASE).out
    kit = home / "kit.txt"
    done = certmesh(*ADD, "--kit-file", "-", "--new-kit-file", str(kit), "--json", typed=printed)
    assert (done.body["changed"], kit.stat().st_mode & 0o777) == (True, 0o600)
    assert get_kit_id(certmesh) in kit.read_text()

    file = certmesh("backup", "create", "--json").body["backup"]["path"]
    assert certmesh("backup", "verify", file, "--kit-file", str(kit)).status == Exit.OK
    listed = certmesh("backup", "list").out
    assert f"{first} (old)" in listed
    assert f"{get_kit_id(certmesh)} (current)" in listed


@pytest.mark.parametrize("name", ["taken", "missing/kit.txt"])
def test_unwritable_file_leaves_the_old_kit(certmesh, home, name):
    (home / "taken").write_text("the old kit")
    before = get_kit_id(certmesh)
    done = certmesh(*WITH_PASSPHRASE, "--new-kit-file", str(home / name), typed=PASSPHRASE)
    assert done.status != Exit.OK
    assert (get_kit_id(certmesh), (home / "taken").read_text()) == (before, "the old kit")


@pytest.mark.parametrize("option", ["--json", "--quiet"])
def test_kit_that_would_not_be_shown_is_refused(certmesh, option):
    assert certmesh(*WITH_PASSPHRASE, option, typed=PASSPHRASE).status == Exit.USAGE


def test_unsaved_kit_is_not_used(certmesh, monkeypatch):
    before = get_kit_id(certmesh)
    monkeypatch.setattr(CLIContext, "is_interactive", True)
    monkeypatch.setattr("click.confirm", lambda *_args, **_options: False)
    assert certmesh(*WITH_PASSPHRASE, typed=PASSPHRASE).status == Exit.FAILED
    assert get_kit_id(certmesh) == before
