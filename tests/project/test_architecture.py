"""Architecture rules that can be checked automatically."""

import ast
import configparser
import functools
import graphlib
import re
from collections.abc import Iterator
from pathlib import Path
from typing import get_args

import pytest

from broker.server.subsystems import Subsystems
from broker.wire.ids import Service
from broker.wire.messages import AnyRequest
from tests.support.allowed import ALLOWED

ROOT = Path(__file__).parents[2]
ONE_SHOT = {"enroll"}
"""Packages under `workers` that are run once, by `certmesh join`, instead of by supervisord."""

SUBSYSTEM_NAMES = frozenset(Subsystems.__struct_fields__)

SOURCES = sorted(path for top in ("broker", "workers") for path in (ROOT / top).rglob("*.py"))
TESTS = sorted((ROOT / "tests").rglob("*.py"))


def _format_path_relative_to_repo(path: Path) -> str:
    return str(path.relative_to(ROOT))


@functools.cache
def _parse_module(path: Path) -> ast.Module:
    return ast.parse(path.read_text(encoding="utf-8"))


@functools.cache
def _find_called_function_names(path: Path) -> frozenset[str]:
    """Return the dotted names of everything that a module calls."""
    called = (node.func for node in ast.walk(_parse_module(path)) if isinstance(node, ast.Call))
    return frozenset(map(_get_dotted_name, called))


def _get_dotted_name(node: ast.expr) -> str:
    """Return the dotted name of an expression. Parts that are not names become empty."""
    if isinstance(node, ast.Attribute):
        return f"{_get_dotted_name(node.value)}.{node.attr}"
    return node.id if isinstance(node, ast.Name) else ""


def _read_supervisord_conf() -> configparser.RawConfigParser:
    table = configparser.RawConfigParser(inline_comment_prefixes=(";",))
    table.read_string((ROOT / "supervisord.conf").read_text(encoding="utf-8"))
    return table


def _list_worker_names() -> set[str]:
    folders = {path.parent.name for path in (ROOT / "workers").glob("*/__main__.py")}
    return {name.replace("_", "-") for name in folders - ONE_SHOT}


def test_supervisord_programs_match_worker_packages() -> None:
    sections = _read_supervisord_conf().sections()
    programs = {name.split(":")[1] for name in sections if name.startswith(("program:", "event"))}
    assert programs == _list_worker_names() | {"broker"}


def test_service_enum_matches_worker_packages() -> None:
    assert {service.value for service in Service} == _list_worker_names()


def test_every_request_type_is_allowed_for_some_service() -> None:
    granted = frozenset[object]().union(*ALLOWED.values())
    assert {kind.__name__ for kind in get_args(AnyRequest) if kind not in granted} == set()


def test_every_supervisord_program_runs_the_python_package_of_the_same_name() -> None:
    table = _read_supervisord_conf()
    for section in table.sections():
        kind, _, name = section.partition(":")
        if kind in ("program", "eventlistener"):
            package = "broker" if name == "broker" else f"workers.{name.replace('-', '_')}"
            expected = f"python -P -m {package} %(here)s/certmesh.toml"
            assert table.get(section, "command") == expected


def test_every_python_subprocess_uses_safe_path_flag() -> None:
    """Without -P, root could import another user's `msgspec` from the working directory."""
    table = _read_supervisord_conf()
    programs = [name for name in table.sections() if name.startswith(("program:", "event"))]
    open_ones = {name for name in programs if " -P " not in table.get(name, "command")}
    started = [
        (path, line) for path in SOURCES for line in _find_python_command_lines(_parse_module(path))
    ]
    open_ones |= {
        f"{_format_path_relative_to_repo(path)}: {line}"
        for path, line in started
        if "-P" not in line
    }
    assert len(started) > len(programs) // 2  # otherwise the search itself is broken
    assert open_ones == set()


def _find_python_command_lines(tree: ast.Module) -> Iterator[str]:
    """Yield the command lines in a module that start with `sys.executable`."""
    for node in ast.walk(tree):
        if isinstance(node, ast.List | ast.Tuple) and node.elts:
            first, *rest = node.elts
            if _get_dotted_name(first) == "sys.executable":
                yield " ".join(map(ast.unparse, rest))


def test_supervisord_stops_listeners_then_workers_then_broker() -> None:
    table = _read_supervisord_conf()
    priority = {
        section.partition(":")[2]: table.getint(section, "priority")
        for section in table.sections()
        if section.startswith("program:")
    }
    broker = priority.pop("broker")
    listeners = {priority.pop("gateway"), priority.pop("console"), priority.pop("acme")}
    assert all(broker < loop < min(listeners) for loop in priority.values())
    assert not [name for name in table.sections() if name.startswith("group:")]


def test_supervisord_stops_whole_process_groups() -> None:
    table = _read_supervisord_conf()
    for section in table.sections():
        if section.startswith(("program:", "eventlistener:")):
            assert table.get(section, "stopasgroup") == "true", section
            assert table.get(section, "killasgroup") == "true", section


def test_only_clock_module_reads_system_clocks() -> None:
    reading = {"time.time", "time.monotonic", "time.clock_gettime", "time.clock_gettime_ns"}
    reading |= {"time.time_ns", "time.monotonic_ns", "datetime.now", "datetime.datetime.now"}
    assert {path.name for path in SOURCES if reading & _find_called_function_names(path)} == {
        "clock.py"
    }


def test_no_module_has_top_level_call_statements() -> None:
    started = {
        f"{_format_path_relative_to_repo(path)}: {ast.unparse(node)}"
        for path in SOURCES
        for node in _parse_module(path).body
        if isinstance(node, ast.Expr) and isinstance(node.value, ast.Call)
    }
    assert started == set()


def test_catch_all_except_appears_only_in_allowed_modules() -> None:
    catching = {
        _format_path_relative_to_repo(path)
        for path in SOURCES
        for node in ast.walk(_parse_module(path))
        if isinstance(node, ast.ExceptHandler)
        and node.type is not None
        and ast.unparse(node.type) in ("Exception", "BaseException")
        and not _reraises_exception(node)
    }
    assert catching <= CATCH_ALL_ALLOWED.keys()


CATCH_ALL_ALLOWED = {
    "broker/common/runtime/main.py": "the entry point of every process",
    "broker/cli/root_command.py": "the entry point of the CLI",
    "broker/server/engine/core/background.py": "a thread passes the exception to the main loop",
    "workers/shared/peers/threaded_calls.py": "a thread passes the exception to the main loop",
    "workers/failover/mdns_thread.py": "a thread: bad mDNS records can make zeroconf raise",
    "workers/shared/supervisord/child.py": "a forked child must never return to its parent's code",
    "workers/approval/loop.py": "a decider that crashes counts as a denial",
    "workers/approval/webhook.py": "a response that crashes a library is not a decision",
}
"""The modules that may catch every exception, each with its reason."""


def _reraises_exception(node: ast.ExceptHandler) -> bool:
    return any(isinstance(part, ast.Raise) and part.exc is None for part in ast.walk(node))


def test_broker_subsystem_never_assigns_attributes_of_another_subsystem() -> None:
    owners = {path: name for path in SOURCES if (name := _get_subsystem_for_path(path))}
    assert set(owners.values()) == SUBSYSTEM_NAMES
    violations = [
        f"{path.relative_to(ROOT)}:{target.lineno}: {ast.unparse(target)}"
        for path, owner in owners.items()
        for target in _find_assigned_attributes(_parse_module(path))
        if _get_subsystem_for_expression(target.value) not in {None, owner}
    ]
    assert violations == []


SUBSYSTEM_OF_PACKAGE = {name: name for name in SUBSYSTEM_NAMES} | {
    "backup": "backups",
    "host_reports": "node",
    "peers": "node",
    "renewal_scheduling": "renewal",
    "revocation_publishing": "publishing",
    "shared_settings": "sharing",
}


def _get_subsystem_for_path(path: Path) -> str:
    """Return the subsystem whose state a module may change, or "" if it is in none."""
    if not path.is_relative_to(ROOT / "broker/server"):
        return ""
    packages = path.relative_to(ROOT / "broker/server").parent.parts
    return next(filter(None, map(SUBSYSTEM_OF_PACKAGE.get, packages)), "")


def _find_assigned_attributes(tree: ast.AST) -> Iterator[ast.Attribute]:
    for node in ast.walk(tree):
        targets: list[ast.expr] = []
        match node:
            case ast.Assign():
                targets = list(node.targets)
            case ast.AugAssign() | ast.AnnAssign():
                targets = [node.target]
            case ast.Call(
                func=ast.Name(id="setattr"), args=[held, ast.Constant(value=str(name)), _]
            ):
                targets = [ast.copy_location(ast.Attribute(held, name, ast.Store()), node)]
            case _:
                continue
        flat = [element for each in targets for element in getattr(each, "elts", [each])]
        yield from (element for element in flat if isinstance(element, ast.Attribute))


def _get_subsystem_for_expression(value: ast.expr) -> str | None:
    """Return the broker subsystem that an AST expression refers to, judging by its name."""
    name = getattr(value, "attr", getattr(value, "id", None))
    return name if name in SUBSYSTEM_NAMES else None


def _iter_imported_names(path: Path) -> Iterator[str]:
    # Caching these trees, which are used once, would slow down every garbage collection.
    for node in ast.walk(ast.parse(path.read_bytes())):
        if isinstance(node, ast.ImportFrom):
            yield from (f"{node.module}.{alias.name}" for alias in node.names)
        elif isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)


@pytest.mark.parametrize("package", ["broker/wire", "broker/server/ledger"])
def test_modules_that_are_grouped_by_subject_have_no_import_cycle(package: str) -> None:
    modules = {
        ".".join(path.relative_to(ROOT).with_suffix("").parts): path
        for path in (ROOT / package).rglob("*.py")
    }
    imports = {
        module: {
            name if name in modules else name.rpartition(".")[0]
            for name in _iter_imported_names(path)
        }
        for module, path in modules.items()
    }
    assert any(imported & modules.keys() for imported in imports.values())
    graphlib.TopologicalSorter(imports).prepare()  # raises CycleError


@pytest.mark.long
def test_tests_import_only_support_and_their_own_suite() -> None:
    """A suite is a package such as tests/broker/cli or tests/broker/server/rules/pki."""
    violations = []
    for path in TESTS:
        directory = path.relative_to(ROOT).parent.parts
        own = directory[: _get_suite_depth(directory)] if directory[1:] else ("tests", "support")
        allowed = ("tests.support.", f"{'.'.join(own)}.")
        for name in _iter_imported_names(path):
            is_test_module = any(part.startswith("test_") for part in name.split("."))
            if name.startswith("tests.") and (is_test_module or not name.startswith(allowed)):
                violations.append(f"{_format_path_relative_to_repo(path)}: {name}")
    assert violations == []


def _get_suite_depth(directory: tuple[str, ...]) -> int:
    if directory[1:3] in {("broker", "server"), ("broker", "common")}:
        return len(directory)
    return 3 if directory[1] in {"broker", "workers", "system", "models"} else 2


def test_tests_mirror_the_source_tree() -> None:
    mirrored = (path.parent.relative_to(ROOT / "tests") for path in TESTS)
    packages = {one for one in mirrored if one.parts[:1] in {("broker",), ("workers",)}}
    assert {one for one in packages if not (ROOT / one / "__init__.py").exists()} == set()


def test_source_examines_paths_without_hiding_errors() -> None:
    """`Path.exists` and its like take a path that cannot be examined for a missing one."""
    lenient = re.compile(r"\.(exists|is_file|is_dir|is_symlink)\(\)|\bPath\.(exists|is_[dfs])")
    found = [
        f"{_format_path_relative_to_repo(path)}: {line.strip()}"
        for path in SOURCES
        for line in path.read_text(encoding="utf-8").splitlines()
        if lenient.search(line)
    ]
    assert not found, "use broker.common.path_checks"
