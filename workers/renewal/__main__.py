"""The renewal process: `python -m workers.renewal SETTINGS`.

See `hook_dry_run` for `--test-hook` and `crl_check` for `--test-lists`.
"""

import sys

from broker.common.runtime.main import FOREGROUND, run_process
from broker.common.runtime.privileges import HOOK_PRIVILEGES
from workers.renewal.loop import RenewalLoop
from workers.shared.loop import run_worker

TEST_HOOK = "--test-hook"
TEST_LISTS = "--test-lists"


def main() -> int:
    """Run the renewal loop or one of the `--test-*` modes, and return the exit status."""
    argv = sys.argv[1:]
    if TEST_LISTS in argv:
        from workers.renewal.services import crl_check  # noqa: PLC0415 (saves memory)

        argv.remove(TEST_LISTS)
        return run_process(crl_check.report_each_service, [*argv, FOREGROUND])
    if TEST_HOOK not in argv:
        return run_worker(RenewalLoop, HOOK_PRIVILEGES)
    from workers.renewal.hook_dry_run import dry_run_hook, pop_test_hook_option_from_argv  # noqa: PLC0415 (saves 8 MB)

    name = pop_test_hook_option_from_argv(argv)
    # A dry run is started by the operator, not by supervisord.
    return run_process(
        lambda settings, paths: dry_run_hook(settings, paths, name), [*argv, FOREGROUND]
    )


if __name__ == "__main__":
    sys.exit(main())
