"""Runs seeded fault tests one after another.

Several runners can work in parallel, each in its own process with its own ports and meshes.
"""

import contextlib
import signal
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory

from broker.common.clock import boottime_ms
from tests.system.faults.harness.injector import FaultInjector
from tests.system.faults.harness.mesh import SupervisedMesh
from tests.system.faults.harness.report import format_seed_failure_report, format_seed_summary
from tests.system.faults.harness.run import FaultPlanRun, MeshWithRequestHistory, SeedResult
from tests.system.faults.harness.schedule import (
    SEEDS_PER_MESH,
    FaultPlan,
    InjectorWeight,
    generate_fault_plan,
)
from tests.system.faults.injectors.registry import build_injector_environment, get_all_injectors

Printer = Callable[[str], None]


@dataclass(frozen=True, slots=True)
class SeedRunner:
    """The configuration of one sequential seed runner.

    Attributes:
        port: Enrollment port of its meshes; the mesh port is the next one.
        ends_ms: Boot time after which no new seed starts; 0 for no limit.
        keep: Whether to keep the stopped node homes of failed seeds.
        patience: Multiplier for every timeout.
        nodes: Nodes per mesh; 0 lets the seed choose.
        only: Names of the injectors to use; all if empty.
    """

    port: int
    ends_ms: int = 0
    keep: bool = False
    patience: float = 1.0
    nodes: int = 0
    only: tuple[str, ...] = ()

    def run_seeds(self, seeds: Sequence[int], print_output: Printer) -> Iterator[SeedResult]:
        """Run the seeds and yield each result; the mesh is recreated after a failure."""
        injectors = {
            injector.name: injector
            for injector in get_all_injectors()
            if self._is_injector_selected(injector.name)
        }
        choices = [
            InjectorWeight(injector.name, injector.weight) for injector in injectors.values()
        ]
        plans = (generate_fault_plan(seed, choices, self.nodes) for seed in seeds)
        provider = MeshProvider(self.port)
        try:
            for plan in plans:
                if self.ends_ms and boottime_ms() > self.ends_ms:
                    return
                yield self.run_fault_plan(plan, provider, injectors, print_output)
        finally:
            provider.clear()

    def run_fault_plan(
        self,
        plan: FaultPlan,
        provider: MeshProvider,
        injectors: Mapping[str, FaultInjector],
        print_output: Printer,
    ) -> SeedResult:
        """Run one plan, print its result and return it."""
        try:
            history = provider.get_or_create_healthy_mesh(plan.size)
        except Exception as error:  # noqa: BLE001 (a setup failure must not stop the remaining seeds)
            result = SeedResult(plan, violations=[f"cannot create the mesh: {error}"])
            for line in (format_seed_summary(result), f"  WRONG    {result.violations[0]}"):
                print_output(line)
            return result
        before = len(history.record.all())
        result = FaultPlanRun(plan, history, injectors, self.patience).run()
        print_output(format_seed_summary(result))
        if result.violations:
            for line in format_seed_failure_report(
                result, history.record.list_attempts_from_index(before), history.mesh.nodes
            ):
                print_output(line)
            if self.keep:
                provider.stop_mesh_and_keep_homes(print_output)
            provider.clear()
        return result

    def _is_injector_selected(self, name: str) -> bool:
        return not self.only or name in self.only


class MeshProvider:
    """Provides the mesh that consecutive seeds run on.

    The mesh is recreated after `SEEDS_PER_MESH` seeds, or when a different size is needed.
    """

    def __init__(self, port: int) -> None:
        self._port = port
        self._history: MeshWithRequestHistory | None = None
        self._control_dir: TemporaryDirectory[str] | None = None

    def get_or_create_healthy_mesh(self, size: int) -> MeshWithRequestHistory:
        """Return a healthy mesh of this size, with the history of its requests."""
        history = self._history
        if history is not None and (
            history.seeds >= SEEDS_PER_MESH or len(history.mesh.nodes) != size
        ):
            self.clear()
        if self._history is None:
            self._control_dir = TemporaryDirectory(prefix="cmi-", dir="/tmp")
            self._history = MeshWithRequestHistory(
                SupervisedMesh.create(size, self._port, inside=self._prepare_injector_env_for_node)
            )
        return self._history

    def clear(self) -> None:
        """Remove the mesh and the injectors' control files."""
        if self._history is not None:
            self._history.mesh.stop_and_delete_nodes()
        if self._control_dir is not None:
            self._control_dir.cleanup()
        self._history = self._control_dir = None

    def stop_mesh_and_keep_homes(self, print_output: Printer) -> None:
        """Stop the mesh but keep its node homes for inspection."""
        assert self._history is not None
        for node in self._history.mesh.nodes:
            print_output(f"  kept     {node.home} (stopped)")
            with contextlib.suppress(AssertionError):
                node.kill_all_processes()
            for wire in node.proxies:
                wire.close()
        self._history = None

    def _prepare_injector_env_for_node(self, name: str) -> dict[str, str]:
        assert self._control_dir is not None
        directory = Path(self._control_dir.name) / name
        directory.mkdir()
        return build_injector_environment(directory)


def run_seeds_in_worker(lane: SeedRunner, seeds: Sequence[int]) -> list[SeedResult]:
    """Run seeds in a worker process and return their results."""
    exit_on_sigterm()
    return list(lane.run_seeds(seeds, print_line))


def exit_on_sigterm() -> None:
    """Turn SIGTERM into `SystemExit`, so that cleanup stops every mesh."""
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))


def print_line(line: str) -> None:
    """Print a line and flush, since parallel seed runners share the terminal."""
    sys.stdout.write(line + "\n")
    sys.stdout.flush()
