"""Keep SSH certificates working when `service install` moves a node into the system unit."""

import os
from collections.abc import Iterator
from functools import partial

from broker.cli.node.privileges import ROOT
from broker.cli.service.conversion import ConversionBlocker, UnitConversion, build_grant_step
from broker.cli.service.install import build_set_unit_file_step, require_service_account
from broker.cli.service.polkit import PolkitGrant
from broker.cli.service.undoable_steps import UndoableStep
from broker.cli.service.unit import ACCOUNT
from broker.cli.ssh import install
from broker.common import path_checks
from broker.common.host import openssh, sshd


def convert_ssh(move: UnitConversion) -> Iterator[UndoableStep | ConversionBlocker]:
    """Let the unit write the SSH files that the node keeps current, and reload sshd."""
    if (setup := openssh.load_ssh_setup_for_node(move.ctx.home)) is None:
        return
    previous = openssh.LIVE_DIR.stat().st_uid if path_checks.is_dir(openssh.LIVE_DIR) else None
    if previous is not None:
        yield UndoableStep(
            f"change the owner of {openssh.LIVE_DIR} to {ACCOUNT}",
            lambda: _chown_ssh_directory(require_service_account().uid),
            partial(_chown_ssh_directory, previous),
        )
    drop_in = move.unit.drop_in_dir / "50-ssh.conf"
    yield build_set_unit_file_step(move.unit, drop_in, install.SANDBOX_DROP_IN)
    if setup.server is not None and setup.server.unit:
        daemon = sshd.find(setup.server.pid_file) or sshd.Daemon(0)
        grant = PolkitGrant(ACCOUNT, daemon.reload_verb, (setup.server.unit,))
        yield build_grant_step(move.ctx, "ssh", install.POLKIT_RULE, grant)


def _chown_ssh_directory(uid: int) -> None:
    openssh.LOCK_FILE.unlink(missing_ok=True)  # only its owner can open it
    os.chown(openssh.LIVE_DIR, uid, ROOT)
