"""Entry point of the broker: `python -m broker [SUBCOMMAND] SETTINGS`."""

import sys
from functools import partial
from pathlib import Path
from pkgutil import resolve_name

from broker.common.runtime.main import FOREGROUND, run_process
from broker.common.runtime.privileges import RequiredPrivileges
from broker.server.serve import run_broker_until_stopped

ONE_SHOT_COMMANDS = {
    "create": "create:run_create_mesh_command",
    "options": "options:run_mesh_options_command",
    "verify": "verify:run_verify_ledger_command",
    "rehearse": "drill_failover:run_failover_drill",
    "rehearse-expiry": "drill_expiry:run_expiry_drill",
    "archive": "archive:run_archive_journal_command",
    "backup": "backup:run_backup_command",
    "destroy": "destroy:run_destroy_mesh_command",
    "list-copies": "list_copies:run_list_copies_command",
    "migrate": "migrate:run_migrate_ledger_command",
    "request-cross": "cross_sign:run_cross_signing_csr_command",
    "seal-root-key": "root_key:run_seal_root_key_command",
    "sign-cross": "cross_sign:run_cross_sign_root_command",
}
"""Functions in `server.subcommands`, which a running broker need not import.

The names are a stable interface. `restore` is separate because it also takes a file.
"""
REHEARSAL_COMMANDS = frozenset({"destroy", "verify"})
RESTORE_ARGC = 3  # restore SETTINGS FILE


def main(argv: list[str]) -> int:
    """Run the broker, or one of its one-shot subcommands."""
    if len(argv) == RESTORE_ARGC and argv[0] == "restore":
        restore = resolve_name("broker.server.subcommands.restore:run_restore_command")
        return run_process(partial(restore, file=Path(argv[2])), [argv[1], FOREGROUND])
    if argv and argv[0] in ONE_SHOT_COMMANDS:
        command = resolve_name(f"broker.server.subcommands.{ONE_SHOT_COMMANDS[argv[0]]}")
        is_harmless = argv[0] in REHEARSAL_COMMANDS
        return run_process(command, [*argv[1:], FOREGROUND], runs_in_rehearsal=is_harmless)
    privileges = RequiredPrivileges(listens=("workers",), path_settings=("backup.directory",))
    return run_process(run_broker_until_stopped, argv, privileges, runs_in_rehearsal=True)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
