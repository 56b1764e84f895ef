"""Put each test into one suite, and select a suite with `--suite`.

Tests that start nodes never share a suite with CPU-bound tests, because a node that is starved of
CPU restarts a worker or fails over. docs/contributing/development.md says what each suite covers.
"""

from collections.abc import Collection
from pathlib import Path

import pytest

PROJECT = ("tests/project/", "tests/models/guards/")
NEWER_PYTHON = (
    "tests/system/faults/test_heap_sharing.py",
    "tests/workers/shared/test_supervisord_heap.py",
)
PROCESS_FAULTS = (
    "tests/system/faults/test_crash_loops.py",
    "tests/system/faults/test_process_recovery.py",
    "tests/system/faults/test_seeded_fault_runs.py",
    "tests/system/faults/test_supervision.py",
    "tests/workers/shared/test_supervisord_forked_programs.py",
)
"""The suite `heap` repeats these files, because heap sharing changes how processes start."""
RECOVERY = (
    *("cloned_node", "damaged_certificate_files", "expired_while_offline", "forwarding"),
    *("lost_revocations", "postgres_failover", "recovery_runbook", "rollover"),
    *("rebuild_from_copy", "standby_of_last_release", "timer_member", "version_skew"),
)
NODE_SUITES = {
    "recovery": tuple(f"tests/system/faults/test_{name}.py" for name in RECOVERY),
    "replacement": (
        "tests/system/packaging/test_machine_replacement.py",
        "tests/system/packaging/test_key_secrets.py",
        "tests/system/packaging/test_rebuild.py",
    ),
    "processes": ("tests/system/faults/", "tests/workers/"),
    "network": ("tests/system/lab/",),
    "interop": ("tests/system/services/", "tests/system/ssh/"),
    "applications": ("tests/system/packaging/test_app_",),
    "health": ("tests/system/packaging/test_everyday_events.py",),
    "seasons": ("tests/system/packaging/test_seasons.py",),
    "platforms": ("tests/system/packaging/platforms/",),
    "packaging": ("tests/system/packaging/",),
    "containers": ("tests/system/container/",),
}
LONG = (
    *(f"tests/broker/server/cluster/{name}/" for name in ("failover", "replication")),
    *(f"tests/broker/server/monitoring/{name}/" for name in ("health", "status", "notifications")),
    *(f"tests/broker/server/holders/{name}/" for name in ("roster", "renewal", "enrollment")),
    *(f"tests/broker/server/holders/{name}/" for name in ("guests", "access")),
    "tests/broker/server/holders/revocation_publishing/",
    *(f"tests/workers/{name}/" for name in ("renewal", "gateway", "enroll")),
    *("tests/models/revocation/", "tests/system/rights/"),
)
"""The gate has time for the `long` tests in these places. The others form `cli` and `extended`."""
SUITES = (
    *("project", "quick", "smoke", "long", "journeys"),
    *(*NODE_SUITES, "commands", "cli", "extended", "soak", "heap"),
)
PATHS = {
    **NODE_SUITES,
    "project": PROJECT,
    "long": LONG,
    "cli": ("tests/broker/cli/",),
    "heap": NEWER_PYTHON + PROCESS_FAULTS,
    "smoke": ("tests/system/faults/",),
    "journeys": ("tests/system/",),
}
"""The only places where a suite has tests. Collecting all the others would take longer."""
FIRST = {
    # xdist deals the first six to three processes in turn, so a short one follows the longest.
    "journeys": (
        *("one_service", "everyday_events", "first_day", "recovery_runbook", "with_systemd"),
        *("docker", "failed_deployment", "standby_of_last_release"),
    ),
    "cli": ("theft", "revocation_report", "cli_as_subprocess"),
    "long": (
        *("shared_postgres_ledger", "hosts", "deployments", "every_view"),
        *("console_permissions", "mesh_port", "enrollment_port", "enroll"),
    ),
    "extended": ("dashboard_in_browser", "misbehaving_servers", "console_openapi_conformance"),
    "interop": ("revocation_check", "with_systemd", "with_openssh", "enforcement_report"),
    "processes": ("supervision", "seeded_fault_runs", "request_idempotency", "watchdog_supervised"),
    "recovery": ("recovery_runbook", "timer_member", "lost_revocations", "rollover"),
    "commands": ("dashboard_on_real_nodes", "multi_year_simulation", "demo_mesh"),
}
"""The files that a suite starts with, so that it does not end with a long one running alone."""


def choose_suite(path: str, markers: Collection[str]) -> str:
    """Return the suite of a test, given its path in the checkout and the names of its markers."""
    if path.startswith(PROJECT):
        return "project"
    if path in NEWER_PYTHON:
        return "heap"
    if "journey" in markers and path.startswith(PATHS["journeys"]):
        return "journeys"
    if "mesh" in markers or ("faults" in markers and path.startswith("tests/system/")):
        if "smoke" in markers and path.startswith(PATHS["smoke"]):
            return "smoke"
        return next((name for name in NODE_SUITES if path.startswith(PATHS[name])), "commands")
    if "soak" in markers:
        return "soak"
    is_slow = "long" in markers or "faults" in markers
    if not is_slow or "smoke" in markers:
        return "quick"
    return next((name for name in ("long", "cli") if path.startswith(PATHS[name])), "extended")


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--suite", choices=SUITES, help="run only the tests of this suite")


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    paths = PATHS.get(config.option.suite)
    if paths is None or collection_path.is_dir():
        return None
    return None if str(collection_path.relative_to(config.rootpath)).startswith(paths) else True


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if suite := config.option.suite:
        items[:] = [item for item in items if _is_in_suite(item, suite)]
        ranks = {f"test_{name}.py": rank for rank, name in enumerate(FIRST.get(suite, ()))}
        items.sort(key=lambda item: ranks.get(item.path.name, len(ranks)))


def _is_in_suite(item: pytest.Item, suite: str) -> bool:
    path = item.nodeid.partition("::")[0]
    if suite == "heap" and path in PROCESS_FAULTS:
        return True
    return choose_suite(path, {marker.name for marker in item.iter_markers()}) == suite
