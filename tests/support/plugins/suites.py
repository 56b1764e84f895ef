"""Put each test into one suite, and select a suite with `--suite`.

The CPU-bound tests of `slow` never share a pytest run with nodes, because a node that is starved of
CPU restarts a worker or fails over. docs/contributing/development.md says what each suite covers.
"""

from collections.abc import Collection
from pathlib import Path

import pytest

PARTS = {
    "project": ("tests/project/", "tests/models/guards/"),
    "heap": (
        "tests/system/faults/test_heap_sharing.py",
        "tests/workers/shared/test_supervisord_heap.py",
    ),
}
"""Files that get a pytest run of their own: in `make lint`, and on a newer Python."""
NODE_PARTS = {
    "lab": ("tests/system/lab/",),
    "containers": ("tests/system/container/",),
    "packaged": ("tests/system/packaging/",),
}
"""The places whose tests of whole nodes are not in the main run of `nodes`."""
REPEATED_WITH_HEAP_SHARING = (
    "tests/system/faults/test_process_recovery.py",
    "tests/system/faults/test_supervision.py",
    "tests/workers/shared/test_supervisord_forked_programs.py",
)
SUITES = ("quick", "slow", "nodes", *NODE_PARTS, *PARTS)
PATHS = {**NODE_PARTS, **PARTS, "heap": PARTS["heap"] + REPEATED_WITH_HEAP_SHARING}
"""The only places where a suite has tests. Collecting all the others would take longer."""
FIRST = (
    *("real_applications", "sites_file", "sites_file_replacement"),
    *("everyday_events", "app_containers", "machine_replacement", "deployments", "dead_ca"),
    *("public_certificates", "rebuild", "seasons", "debian_releases", "upgrade", "fleet"),
    *("one_service", "app_polite_probes", "key_secrets", "first_day", "servers_in_use"),
    *("postgres_failover", "with_systemd", "recovery_runbook", "help_examples"),
    *("enforcement_report", "crl_reload", "login", "with_keycloak"),
    *("revocation_check", "timer_member", "supervision"),
    *("seeded_fault_runs", "dashboard_on_real_nodes", "multi_year_simulation", "with_openssh"),
    *("lost_revocations", "rollover", "random_fault_schedules", "no_leaks_after_member_churn"),
    *("dashboard_in_browser", "shared_postgres_ledger", "hosts", "every_view", "theft"),
)
"""The longest files. A run starts with them, so that it does not end with one running alone."""


def choose_suite(path: str, markers: Collection[str]) -> str:
    """Return the suite of a test, given its path in the checkout and the names of its markers."""
    for name, places in PARTS.items():
        if path.startswith(places):
            return name
    if "smoke" in markers:
        return "quick"
    if "mesh" in markers or ("faults" in markers and path.startswith("tests/system/")):
        return next((name for name in NODE_PARTS if path.startswith(NODE_PARTS[name])), "nodes")
    return "slow" if {"long", "faults", "soak"}.intersection(markers) else "quick"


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
    if suite != "quick":
        ranks = {f"test_{name}.py": rank for rank, name in enumerate(FIRST)}
        items.sort(key=lambda item: ranks.get(item.path.name, len(ranks)))


def _is_in_suite(item: pytest.Item, suite: str) -> bool:
    path = item.nodeid.partition("::")[0]
    if suite == "heap" and path in REPEATED_WITH_HEAP_SHARING:
        return True
    return choose_suite(path, {marker.name for marker in item.iter_markers()}) == suite
