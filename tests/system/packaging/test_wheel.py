"""The wheel, installed in its own virtual environment without access to the checkout."""

import json
import os
import re
import site
import subprocess
import sys
import venv
from collections.abc import Iterator
from pathlib import Path

import pytest

from broker.cli.commands.version import read_commit
from broker.common.runtime.exit_codes import Exit
from tests.support.packaging.wheel import ROOT, build_wheel_offline
from tests.support.ports import reserve_ports

pytestmark = [pytest.mark.mesh]
PORT = reserve_ports()


class WheelInstallation:
    """The installed `certmesh` command and a home directory for its node."""

    def __init__(self, program: Path, home: Path) -> None:
        self.program, self.home = program, home

    def run(self, *args: str) -> subprocess.CompletedProcess[str]:
        """Run the command with the checkout hidden from it."""
        hidden = {"PYTHONPATH", "CERTMESH_HOME", "VIRTUAL_ENV"}
        environ = {name: value for name, value in os.environ.items() if name not in hidden}
        line = [str(self.program), "--home", str(self.home), "--no-input", *args, "--json"]
        return subprocess.run(
            line, cwd="/", env=environ, capture_output=True, text=True, check=False, timeout=200
        )

    def run_certmesh_json(self, *args: str) -> dict[str, object]:
        """Run a command, assert that it succeeds, and return its JSON output."""
        done = self.run(*args)
        assert done.returncode == 0, (args, done.returncode, done.stdout, done.stderr)
        output: dict[str, object] = json.loads(done.stdout)
        return output

    def bump_version(self) -> None:
        """Simulate an upgrade by raising the version in the package metadata."""
        directory = self.program.parents[1] / "lib"
        metadata = next(directory.glob("python*/site-packages/certmesh_lan-*.dist-info/METADATA"))
        text = metadata.read_text()
        metadata.write_text(re.sub(r"^Version: .*$", "Version: 99.0", text, flags=re.MULTILINE))

    def append_to_source(self, source: str, more: str = "") -> None:
        """Rewrite an installed source file with `more` appended, keeping the version."""
        file = next(self.program.parents[1].glob(f"lib/python*/site-packages/{source}"))
        file.write_text(file.read_text() + more)


@pytest.fixture
def installed_wheel(home: Path, tmp_path: Path) -> Iterator[WheelInstallation]:
    """The wheel in a new virtual environment that reuses this one's dependencies."""
    directory = tmp_path / "venv"
    venv.create(directory, with_pip=False, symlinks=True)
    wheel = build_wheel_offline(tmp_path)
    install = ("-m", "pip", "--python", str(directory), "install", "--no-deps", "--no-index")
    line = [sys.executable, *install, "--no-warn-script-location", "--quiet", str(wheel)]
    subprocess.run(line, check=True, timeout=120)
    packages = next((directory / "lib").glob("python*")) / "site-packages"
    # Adding the directory by a .pth file skips its own .pth file, which points to the checkout.
    (packages / "borrowed.pth").write_text(f"{site.getsitepackages()[0]}\n")
    installation = WheelInstallation(directory / "bin" / "certmesh", home / "node")
    yield installation
    installation.run("down")


def test_up_command_restarts_a_node_after_its_wheel_is_upgraded(
    installed_wheel: WheelInstallation,
) -> None:
    script = "import broker, workers; print(broker.__file__, workers.__file__)"
    python = installed_wheel.program.with_name("python")
    result = subprocess.run((python, "-c", script), cwd="/", capture_output=True, check=True)
    assert str(ROOT) not in result.stdout.decode()
    commit = str(installed_wheel.run_certmesh_json("version")["commit"])
    assert commit.removesuffix("-dirty") == read_commit(ROOT).removesuffix("-dirty")
    ports = ("--listen", "127.0.0.1", "--enroll-port", str(PORT), "--mesh-port", str(PORT + 1))
    installed_wheel.run_certmesh_json("init", "home", "--node-name", "atlas", *ports)
    assert installed_wheel.run_certmesh_json("up", "--timeout", "3m")["started"]
    assert installed_wheel.run("status").returncode in {0, 3}
    pin = installed_wheel.run_certmesh_json("ca", "show")["pin"]
    installed_wheel.append_to_source("broker/server/serve.py")
    assert not installed_wheel.run_certmesh_json("up", "--timeout", "3m")["started"]

    for source in ("broker/server/serve.py", "workers/gateway/service.py"):
        installed_wheel.append_to_source(source, "# a later commit\n")
        assert installed_wheel.run("reload").returncode == Exit.CONFLICT
        assert installed_wheel.run_certmesh_json("up", "--timeout", "3m")["started"]

    installed_wheel.bump_version()
    assert installed_wheel.run("reload").returncode == Exit.CONFLICT
    assert installed_wheel.run_certmesh_json("up", "--timeout", "3m")["started"]
    assert not installed_wheel.run_certmesh_json("up", "--timeout", "3m")["started"]
    assert installed_wheel.run_certmesh_json("ca", "show")["pin"] == pin
    assert installed_wheel.run_certmesh_json("down")["stopped"]
