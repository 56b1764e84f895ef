"""One clock for several containers, which a test can move forward.

The boot-time clock moves with the wall clock, because the delays of alerts are measured on it. To a
node, a jump therefore looks as if every machine had been suspended. The kernel's clocks stay put.
"""

import shutil
import struct
from pathlib import Path

from broker.common.clock import wall_clock_s
from tests.support.faults.shim.preload_libraries import compile_preload_library
from tests.support.packaging.systemd_container import SystemdContainer

LIBRARY, OFFSET = "usr/lib/clock.so", "etc/clock.offset"
VARIABLES = f"LD_PRELOAD=/{LIBRARY} CERTMESH_SHIM_CLOCK=/{OFFSET} CERTMESH_SHIM_BOOTTIME=1"


class ShiftedClock:
    def __init__(self, directory: Path) -> None:
        self._library = compile_preload_library("clock", directory)
        self._files: list[Path] = []
        self.ahead_s = 0

    @property
    def now(self) -> int:
        return wall_clock_s() + self.ahead_s

    def install(self, host: SystemdContainer) -> None:
        """Apply to the units that start from now on, and to commands that have `VARIABLES`."""
        shutil.copy(self._library, host.files / LIBRARY)
        (host.files / OFFSET).write_bytes(self._encode())
        self._files.append(host.files / OFFSET)
        script = f"""chmod a+r /{LIBRARY} /{OFFSET}
            echo DefaultEnvironment={VARIABLES} >>/etc/systemd/system.conf
            systemctl daemon-reload"""
        host.check_output("sh", "-ec", script)

    def advance(self, seconds: int) -> None:
        self.ahead_s += seconds
        for path in self._files:
            with path.open("r+b") as file:  # processes have mapped it, so it must not shrink
                file.write(self._encode())

    def _encode(self) -> bytes:
        return struct.pack("=q", self.ahead_s * 1000)
