"""Create the namespaces, network interface and init process of one lab host.

The init process only sleeps. It ignores SIGCHLD so that the kernel reaps orphaned processes.
"""

import os
import select
import subprocess
from dataclasses import dataclass
from pathlib import Path
from typing import IO

from tests.support.lab.tap import create_tap_interface

INTERFACE = "eth0"
BOOT_S = 10.0
OWN_NAMESPACES = (
    *("unshare", "--net", "--uts", "--pid", "--mount"),
    *("--fork", "--kill-child=SIGKILL", "--mount-proc"),
)

IDLE = ("env", "--ignore-signal=CHLD", "sleep", "infinity")
"""The init command. It uses `env` because a shell's `trap` does not always survive exec."""

_SCRIPT = """
set -e
echo made
read -r _
echo "$1" > /proc/sys/kernel/hostname
echo 1 > /proc/sys/net/ipv6/conf/all/disable_ipv6
test ! -e /etc/hosts || mount --bind "$4" /etc/hosts
ip link set lo up
ip link set eth0 address "$3"
ip addr add "$2/24" dev eth0
ip link set eth0 up
ip route add 224.0.0.0/4 dev eth0
echo up
exec {idle} <&- >&- 2>&-
"""


class BootError(Exception):
    """The host's namespaces or network interface could not be created."""


@dataclass(frozen=True, slots=True)
class BootedHost:
    """A booted host: its `unshare` process, init PID and TAP descriptor."""

    outer: subprocess.Popen[bytes]
    pid: int
    tap_fd: int

    @classmethod
    def boot(cls, host: str, address: str, hosts_file: Path) -> BootedHost:
        """Boot a host that runs only its init process.

        Raises:
            BootError: The setup script failed. The message is the script's output.
        """
        arguments = (host, address, derive_mac_address(address), str(hosts_file))
        outer = subprocess.Popen(
            (*OWN_NAMESPACES, "sh", "-c", _SCRIPT.format(idle=" ".join(IDLE)), "sh", *arguments),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
        )
        try:
            return cls._attach_tap_device(outer)
        except BaseException:
            outer.kill()
            outer.wait()
            raise
        finally:
            for pipe in (outer.stdin, outer.stdout):
                if pipe is not None:
                    pipe.close()

    @classmethod
    def _attach_tap_device(cls, outer: subprocess.Popen[bytes]) -> BootedHost:
        assert outer.stdin is not None
        assert outer.stdout is not None
        _expect_output_line(outer.stdout, b"made")
        (pid,) = list_child_pids(outer.pid)
        tap_fd = create_tap_interface(INTERFACE, Path(f"/proc/{pid}/ns/net"))
        try:
            outer.stdin.write(b"go\n")
            outer.stdin.flush()
            _expect_output_line(outer.stdout, b"up")
        except BaseException:
            os.close(tap_fd)
            raise
        return cls(outer, pid, tap_fd)

    def power_off(self) -> None:
        """Close the TAP device, then kill all the host's processes and wait for them."""
        os.close(self.tap_fd)
        os.kill(self.pid, 9)
        # The kernel reaps init only after it has killed every other process in the namespace.
        self.outer.wait()


def derive_mac_address(address: str) -> str:
    """Derive a unique, locally administered MAC address from an IPv4 address."""
    return "02:00:" + ":".join(f"{int(part):02x}" for part in address.split("."))


def list_child_pids(pid: int) -> list[int]:
    """Return the child PIDs of a single-threaded process."""
    return [int(word) for word in Path(f"/proc/{pid}/task/{pid}/children").read_text().split()]


def _expect_output_line(output: IO[bytes], line: bytes) -> None:
    """Read the next line of the setup script and check that it equals `line`.

    Raises:
        BootError: The line is different or did not arrive in time.
    """
    ready, _, _ = select.select([output], [], [], BOOT_S)
    received = os.read(output.fileno(), 4096).strip() if ready else b"timed out"
    if received != line:
        raise BootError(
            received.decode(errors="replace") or "the setup script exited without output"
        )
