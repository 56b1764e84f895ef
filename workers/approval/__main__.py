"""The approval process: `python -m workers.approval SETTINGS [--once] [--decider NAME]`."""

import os
import sys

from broker.common.runtime.exit_codes import Exit
from broker.common.runtime.logs import setup_logs
from broker.common.runtime.main import has_once_flag, run_process
from broker.common.runtime.paths import Paths
from broker.common.runtime.privileges import RequiredPrivileges
from broker.common.settings.sections import Settings
from workers.approval.decider_factory import extract_decider_option, make_approval_decider
from workers.approval.loop import ApprovalLoop
from workers.shared.loop import run_worker_loop

REQUIRED_PRIVILEGES = RequiredPrivileges(
    path_settings=("approval.webhook_secret_file", "approval.webhook_ca_file")
)


def main() -> int:
    try:
        decider_option, other_args = extract_decider_option(sys.argv[1:])
    except ValueError as error:
        sys.stderr.write(f"certmesh: {error}\n")
        return Exit.USAGE
    if decider_option:  # started manually, so it needs a name distinct from the supervised instance
        os.environ["SUPERVISOR_PROCESS_NAME"] = f"approval-{decider_option}-{os.getpid()}"

    def run_approval_worker(settings: Settings, paths: Paths) -> int:
        setup_logs(settings, ApprovalLoop.service.value)
        name = decider_option or settings.approval.decider
        loop = ApprovalLoop(
            make_approval_decider(name, settings.approval, paths, settings.outbound)
        )
        return run_worker_loop(loop, settings, paths, once=has_once_flag(other_args))

    return run_process(run_approval_worker, other_args, REQUIRED_PRIVILEGES)


if __name__ == "__main__":
    sys.exit(main())
