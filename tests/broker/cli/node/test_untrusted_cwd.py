"""certmesh never runs Python modules or programs from the current working directory."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from broker.cli.node.supervisor import build_supervisord_environment
from broker.cli.node.system_tools import run_system_command
from broker.common.errors import UnavailableError
from tests.support.ports import reserve_ports
from workers.renewal.hook import (
    BlockingHookWaiter,
    HookCommand,
    build_hook_process_environment,
    run_hook_process,
)

INSTALLED = Path(sys.executable).with_name("certmesh")
FAST = ("--setting", "ca.kdf_memory=8388608", "--setting", "ca.kdf_passes=1")
SHADOWED_MODULES = ("msgspec", "workers", "broker", "supervisor", "re")
TRACE_SCRIPT = "open({trace!r}, 'a').write(__name__ + ' ')\n"


@pytest.fixture
def import_trace_file(tmp_path: Path) -> Path:
    """The file that the shadowing packages write to if they are imported."""
    return tmp_path / "trace"


@pytest.fixture
def shadowing_packages_dir(tmp_path: Path, import_trace_file: Path) -> Path:
    """A directory with packages that shadow the modules certmesh imports."""
    directory = tmp_path / "open to others"
    for name in SHADOWED_MODULES:
        (directory / name).mkdir(parents=True)
        (directory / name / "__init__.py").write_text(
            TRACE_SCRIPT.format(trace=str(import_trace_file))
        )
    return directory


@pytest.mark.long
def test_commands_do_not_import_modules_from_working_directory(
    shadowing_packages_dir: Path, import_trace_file: Path, tmp_path: Path
) -> None:
    """Otherwise root would run code that any user left in `/tmp`."""

    def run_installed_certmesh(*words: str) -> None:
        line = [str(INSTALLED), "--home", str(tmp_path / "n"), "--no-input", "--yes", *words]
        done = subprocess.run(
            line, cwd=shadowing_packages_dir, capture_output=True, text=True, check=False
        )
        assert done.returncode == 0 or words == ("doctor",), done.stderr
        assert not import_trace_file.exists(), f"{words[0]} ran {import_trace_file.read_text()}"

    local = ("--listen", "127.0.0.1", "--node-name", "atlas")
    ports = ("--enroll-port", str(reserve_ports(1)), "--mesh-port", str(reserve_ports(1)))
    run_installed_certmesh("init", "lab", *local, *ports, *FAST)
    run_installed_certmesh("doctor")  # finds that the node is down
    run_installed_certmesh("hook", "add", "web", "--", "/bin/true")
    run_installed_certmesh("hook", "test", "web")


def test_supervisord_environment_blocks_imports_from_working_directory(
    shadowing_packages_dir: Path, import_trace_file: Path
) -> None:
    """A hand-written supervisord.conf may use `python -m` without `-P`."""
    line = (sys.executable, "-m", "workers.renewal")
    subprocess.run(
        line,
        cwd=shadowing_packages_dir,
        env=build_supervisord_environment(),
        capture_output=True,
        check=False,
    )
    assert not import_trace_file.exists()


def test_python_hook_can_import_modules_next_to_its_script(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, text in build_supervisord_environment().items():
        monkeypatch.setenv(name, text)
    (tmp_path / "beside.py").write_text("print('found')")
    script = tmp_path / "reload.py"
    script.write_text("import beside")
    command = HookCommand("web", (sys.executable, str(script)), timeout_ms=20_000)
    assert "PYTHONSAFEPATH" not in build_hook_process_environment(command, {})
    result = run_hook_process(command, {}, BlockingHookWaiter())
    assert (result.exit, result.output.strip()) == (0, "found")


@pytest.mark.parametrize("path", [None, "", ".:/usr/bin", "/usr/bin::"])
def test_run_tool_does_not_search_working_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, path: str | None
) -> None:
    """An empty PATH entry means the current directory."""
    tool = tmp_path / "certmesh-test-tool"
    tool.write_text("#!/bin/sh\necho planted\n")
    tool.chmod(0o755)
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("PATH")
    if path is not None:
        monkeypatch.setenv("PATH", path)
    assert os.access(tool.name, os.X_OK)
    with pytest.raises(UnavailableError, match="not installed"):
        run_system_command([tool.name])
