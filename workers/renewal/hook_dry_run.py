"""`--test-hook NAME`: run one hook with CERTMESH_DRY_RUN=1 and print the result."""

import sys

import msgspec

from broker.common.errors import NoMeshError
from broker.common.runtime.exit_codes import Exit
from broker.common.runtime.logs import setup_logs
from broker.common.runtime.paths import Paths
from broker.common.settings.sections import Settings
from broker.wire.console_api import HookTestResult
from workers.renewal.hook import BlockingHookWaiter, build_hook_process_environment
from workers.renewal.hookset import HookSet, build_hook_environment
from workers.shared.certificates.store import CertificateStore
from workers.shared.membership import load_membership

OPTION = "--test-hook"


def pop_test_hook_option_from_argv(argv: list[str]) -> str:
    """Remove `--test-hook NAME` from `argv` in place and return NAME."""
    index = argv.index(OPTION)
    name = argv[index + 1] if len(argv) > index + 1 else ""
    del argv[index : index + 2]
    return name


def dry_run_hook(settings: Settings, paths: Paths, name: str) -> int:
    """Run the hook `name` once, print the result as JSON and return the exit status."""
    setup_logs(settings, "renewal", stream=sys.stderr)
    hooks = HookSet(paths, settings, BlockingHookWaiter())
    command = hooks.find_hook(name)
    if command is None:
        sys.stderr.write(f"certmesh: no hook named {name!r}; see [[hook]] and hooks.d\n")
        return Exit.USAGE
    environment = {**_build_dry_run_environment(settings, paths), "CERTMESH_EVENT": command.event}
    run = hooks.run_single_hook(command, environment)
    try:
        process_environment = build_hook_process_environment(command, environment)
    except LookupError, PermissionError:
        process_environment = {}  # the hook could not start either, and `run` contains the reason
    trial = HookTestResult(
        **msgspec.structs.asdict(run), user=command.user, environment=process_environment
    )
    sys.stdout.write(msgspec.json.encode(trial).decode() + "\n")
    return Exit.FAILED if run.failed else Exit.OK


def _build_dry_run_environment(settings: Settings, paths: Paths) -> dict[str, str]:
    try:
        membership = load_membership(paths)
    except NoMeshError:
        membership = None
    host = membership.host if membership else settings.node.name or "localhost"
    store = CertificateStore(paths.certificates, host)
    return build_hook_environment(store, store.load_live_certificate(), dry_run=True)
