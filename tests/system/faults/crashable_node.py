"""A real node whose processes can be made to crash, with helpers for reading `certmesh ps`."""

import json
import tempfile
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from tests.support.faults.real_node import RealNode
from tests.support.polling import eventually

CRASH_INJECTOR_DIR = Path(__file__).parent / "dying"


@dataclass(frozen=True)
class CrashableNode:
    """A real node and the control directory whose files select the processes that crash."""

    node: RealNode
    directory: Path

    @classmethod
    def create(cls, port: int, *settings: str) -> CrashableNode:
        """Create a node with no crashes configured."""
        directory = Path(tempfile.mkdtemp(prefix="cmf-dying-", dir="/tmp"))
        environment = {"PYTHONPATH": str(CRASH_INJECTOR_DIR), "DYING_DIRECTORY": str(directory)}
        return cls(RealNode.create(port, *settings, environment=environment), directory)

    def set_crash_after_start(self, program: str, lifetime_s: float) -> None:
        """Make `program` crash `lifetime_s` seconds after each future start."""
        (self.directory / program).write_text(str(lifetime_s))

    def schedule_out_of_memory_crash(self, program: str, address_space_mib: int) -> None:
        """Make the next process of `program` run out of memory, once."""
        (self.directory / f"{program}.hog").write_text(str(address_space_mib))

    def clear_faults(self) -> None:
        """Remove all configured crashes."""
        for path in self.directory.iterdir():
            path.unlink()

    def get_process_status(self, program: str) -> dict[str, Any]:
        """Return the `certmesh ps` entry for one process."""
        table = self.run_certmesh_ps()
        if program == "broker":
            return dict(table["broker"] or {})
        return next(line for line in table["workers"] if line["instance"] == program)

    def run_certmesh_ps(self) -> dict[str, Any]:
        """Return the JSON output of `certmesh ps`, with its exit status under `status`."""
        result = self.node.run("ps")
        found: dict[str, Any] = json.loads(result.stdout)
        assert "workers" in found, (result.stdout, result.stderr)
        return {**found, "status": result.returncode}

    def count_program_starts(self, program: str) -> int:
        """Return how many times supervisord has started `program`."""
        return self.node.log("supervisord").count(f"spawned: '{program}'")

    def wait_until_healthy(self) -> None:
        """Wait until `certmesh status` reports a healthy node."""
        eventually(self.node.is_status_ok, within_s=60)

    def stop_and_delete(self) -> None:
        """Stop the node and delete all its files."""
        self.clear_faults()
        self.node.stop_and_delete()
        self.directory.rmdir()
