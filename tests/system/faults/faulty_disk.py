"""Run standalone brokers on a disk with injectable faults."""

import secrets
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from random import Random

from broker.wire.base import Reply, Request
from broker.wire.ids import Service
from tests.support.faults.shim import power_cut
from tests.support.faults.shim.disk import DiskShim
from tests.system.faults.crash import CrashEnvironment
from tests.system.faults.inside.failpoints import WEAKENED
from tests.system.faults.standalone_broker import BrokerForkServer, BrokerHome, RawZMQClient


@dataclass(frozen=True)
class FaultyDiskHarness:
    """Launches brokers with the LD_PRELOAD library that injects disk faults.

    Their home directories are created in `homes`.
    """

    nursery: BrokerForkServer
    disk: DiskShim
    homes: Path
    journal: Path

    def make_power_cut_environment(self, rng: Random | None) -> CrashEnvironment:
        """Return a crash setup that simulates a power cut after each kill.

        If `rng` is None, all unsynced changes are lost.
        """
        cuts = [0]

        def cut_power(home: BrokerHome) -> None:
            cuts[0] += 1
            power_cut.simulate_power_cut(
                self.journal, home.paths.home, rng if cuts[0] % 2 else None
            )

        return CrashEnvironment(self.nursery, self.homes, cut_power)


@contextmanager
def faulty_disk_harness(
    *, journal: bool = False, weakened: str = ""
) -> Iterator[FaultyDiskHarness]:
    """Yield a `FaultyDiskHarness`. With `journal`, changes are logged for simulating power cuts."""
    with tempfile.TemporaryDirectory(prefix="cms-", dir="/tmp") as directory:
        shim, homes = Path(directory) / "shim", Path(directory) / "homes"
        shim.mkdir()
        homes.mkdir()
        disk = DiskShim(shim)
        environment = disk.get_preload_environment(only="nursery", below=homes if journal else None)
        try:
            with BrokerForkServer({**environment, WEAKENED: weakened}) as nursery:
                yield FaultyDiskHarness(nursery, disk, homes, shim)
        finally:
            disk.close()


def ask(caller: RawZMQClient, request: Request) -> Reply:
    """Send a request with a new request ID and return the reply."""
    return caller.ask(secrets.token_bytes(16), request).reply


@contextmanager
def start_broker_with_console_client(
    harness: FaultyDiskHarness, home: BrokerHome
) -> Iterator[RawZMQClient]:
    """Start a broker on `home`, yield a client registered as the console, then kill the broker."""
    harness.nursery.start(home)
    try:
        with RawZMQClient(home, harness.nursery, Service.CONSOLE) as caller:
            yield caller
    finally:
        harness.nursery.kill_broker()
