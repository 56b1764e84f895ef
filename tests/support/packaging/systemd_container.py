"""A disposable container that runs systemd on an in-memory overlay of the root file system.

Accounts, packages and services are real inside it and leave no trace on the host. It has its own
device nodes, and does not inherit the host's certmesh node, user accounts or databases.
"""

import os
import shutil
import signal
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.support import node_logs
from tests.support.polling import TIME_SCALE, eventually

DISK_SCRIPT = """
set -e
mount -t tmpfs tmpfs "$1"
mkdir "$1/upper" "$1/work" "$1/root" "$1/cgroup"
mount -t overlay overlay -o "lowerdir=$2,upperdir=$1/upper,workdir=$1/work" "$1/root"
cd "$1/root"
# Without chroot, a symbolic link could lead these commands to the host's own files.
chroot . sh -e <<'END'
rm -f usr/sbin/policy-rc.d  # container images use this to stop packages starting services
rm -f .dockerenv  # or it would pass for a container on a bridge network
rm -rf etc/certmesh* var/lib/certmesh etc/systemd/system/certmesh* etc/systemd/system/*/certmesh*
rm -rf etc/postgresql/* var/lib/postgresql/*
for name in $(awk -F: '$3 >= 1000 && $3 < 60000 { print $1 }' etc/passwd etc/group); do
    sed -i "/^$name:/d" etc/passwd etc/group etc/*shadow
done
printf '[Unit]\\nRequires=dbus.service\\n' > etc/systemd/system/lab.target
# These would change the kernel, which the container shares.
for unit in sysctl modules-load binfmt; do
    ln -sf /dev/null "etc/systemd/system/systemd-$unit.service"
done
# Debian's libraries come before a newer compiler's in /opt, which a hardened unit may not load.
sed -i "1i /usr/lib/$(uname -m)-linux-gnu" etc/ld.so.conf
/sbin/ldconfig -X
mkdir -p before
END
mount -t cgroup2 cgroup2 "$1/cgroup"
group=$(mktemp -d "$1/cgroup$(sed -n 's/^0:://p' /proc/self/cgroup)/certmesh-test.XXXXXX")
shift 2
echo ready
while read -r _; do
    setpriv --pdeathsig KILL sh -c 'echo $$ > "$0/cgroup.procs" && exec "$@"' \\
        "$(mktemp -d "$group/boot.XXXXXX")" "$@" </dev/null >&2 &
    echo $!
done
echo 1 > "$group/cgroup.kill" || kill -KILL $! || true
wait
find "$group" -depth -type d -delete
"""
"""Holds the root file system across reboots. Each line of input boots it, and the end stops it.

Each container gets its own control group. Otherwise, stopping a unit in one container could kill
the unit of the same name in another.
"""
BOOT_SCRIPT = """
set -e
cd "$1/root"
mount -t proc proc proc
mount -t sysfs sysfs sys
mount -t cgroup2 cgroup2 sys/fs/cgroup
mount -t tmpfs -o mode=755 tmpfs dev
for device in null:1:3 zero:1:5 full:1:7 random:1:8 urandom:1:9 tty:5:0; do
    mknod -m 666 "dev/${device%%:*}" c $(echo "${device#*:}" | tr : ' ')
done
mkdir dev/pts
mount -t devpts -o newinstance,ptmxmode=0666 devpts dev/pts
ln -s pts/ptmx dev/ptmx
mount -t tmpfs tmpfs run
mount -t tmpfs tmpfs tmp
ip link set lo up
pivot_root . before
umount -l /before
mount --make-rshared /  # needed for systemd credentials; systemd skips this in a container
export container=lab
exec /lib/systemd/systemd --unit=lab.target
"""
NAMESPACES = ("--mount", "--pid", "--net", "--uts", "--ipc", "--cgroup")
TOOLS = ("setpriv", "unshare", "nsenter", "ip", "pivot_root", "systemctl", "dbus-daemon")
PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
BOOT_TIMEOUT_S = 120.0


class SystemdContainer:
    """A container. `pid` is the host PID of its systemd, and changes with each boot."""

    def __init__(self, disk: subprocess.Popen[bytes], log: Path, mount_point: Path) -> None:
        self._disk, self._log, self._mount_point = disk, log, mount_point
        self._starter = self.pid = 0

    @property
    def _enter(self) -> list[str]:
        return ["nsenter", f"--target={self.pid}", *NAMESPACES, "--root", "--wd=/"]

    @property
    def _node_home(self) -> Path:
        return Path(f"/proc/{self.pid}/root/var/lib/certmesh")

    @property
    def files(self) -> Path:
        """The root file system, which is also there while the container is off."""
        return Path(f"/proc/{self._disk.pid}/root{self._mount_point}/root")

    def boot(self) -> bool:
        """Start systemd and return whether it came up. A denied mount makes that fail."""
        self._disk.stdin.write(b"boot\n")
        self._disk.stdin.flush()
        self._starter = int(self._disk.stdout.readline())

        def boot_state() -> str:
            if _has_ended(self._starter):
                return "ended"
            self.pid = _find_systemd_pid(self._starter)
            asked = self.run("systemctl", "is-system-running") if self.pid else None
            return "up" if asked and asked.stdout.strip() in {"running", "degraded"} else ""

        is_up = eventually(boot_state, within_s=BOOT_TIMEOUT_S) == "up"
        node_logs.watch(self._node_home)
        return is_up

    def shut_down(self) -> None:
        """Have systemd stop every unit in order, and exit."""
        node_logs.save(self._node_home)
        self.run("systemctl", "exit")  # may be killed before it returns
        eventually(lambda: _has_ended(self._starter), within_s=BOOT_TIMEOUT_S)
        self._starter = 0

    def power_off(self) -> None:
        """Kill every process in the container. Its files stay, apart from /run and /tmp."""
        starter, self._starter = self._starter, 0
        if starter and not _has_ended(starter):
            node_logs.save(self._node_home)
            os.kill(_find_systemd_pid(starter) or starter, signal.SIGKILL)
            eventually(lambda: _has_ended(starter), within_s=BOOT_TIMEOUT_S)

    def limit_free_space(self, size_mb: int) -> None:
        """Shrink the container's disk, so that a test can fill it."""
        disk = os.statvfs(f"/proc/{self.pid}/root")
        size = (disk.f_blocks - disk.f_bfree) * disk.f_frsize + size_mb * 2**20
        enter = ["nsenter", f"--target={self._disk.pid}", "--mount"]
        mount = ["mount", "-t", "tmpfs", "-o", f"remount,size={size}", self._mount_point]
        subprocess.run([*enter, *mount], check=True)

    def reboot(self) -> None:
        """Cut the power and boot again, with a new network namespace."""
        self.power_off()
        assert self.boot(), self._log.read_text()

    def run(
        self, *argv: str, given: bytes = b"", timeout_s: float = 200
    ) -> subprocess.CompletedProcess[str]:
        """Run a command as root in the container."""
        line = [*self._enter, "env", "-i", "--chdir=/", f"PATH={PATH}", "HOME=/root", *argv]
        done = subprocess.run(
            line, input=given, capture_output=True, check=False, timeout=timeout_s * TIME_SCALE
        )
        stdout, stderr = done.stdout.decode(), done.stderr.decode()
        return subprocess.CompletedProcess(argv, done.returncode, stdout, stderr)

    def check_output(self, *argv: str, given: bytes = b"") -> str:
        """Run a command, assert that it succeeds, and return its standard output."""
        done = self.run(*argv, given=given)
        assert done.returncode == 0, "\n".join(
            (
                f"{argv} exited with {done.returncode}",
                done.stdout[-2000:],
                done.stderr,
                self.run("journalctl", "--lines=25", "--output=cat").stdout,
            )
        )
        return done.stdout

    def path_exists(self, path: str) -> bool:
        """Return whether a file or symlink exists in the container."""
        return self.run("sh", "-c", 'test -e "$1" || test -L "$1"', "sh", path).returncode == 0


def first_missing_tool() -> str:
    """Return the first required program that is not installed, or "" if there is none."""
    return next((tool for tool in TOOLS if shutil.which(tool, path=PATH) is None), "")


@contextmanager
def boot_container(mount_point: Path, system: str = "/") -> Iterator[SystemdContainer]:
    """Boot `system` at `mount_point`, or skip the test if namespaces or mounts are denied."""
    line = ["unshare", "--mount", "--propagation", "private", "sh", "-c", DISK_SCRIPT, "sh"]
    line += [str(mount_point), system, "unshare", *NAMESPACES, "--fork", "--kill-child"]
    line += ["--propagation", "private", "sh", "-c", BOOT_SCRIPT, "sh", str(mount_point)]
    log_path = mount_point.parent / "boot.log"
    with (
        log_path.open("wb") as log,
        subprocess.Popen(line, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=log) as disk,
    ):
        container = SystemdContainer(disk, log_path, mount_point)
        try:
            if not (disk.stdout.readline() and container.boot()):
                pytest.skip(f"cannot start systemd in a namespace: {log_path.read_text()[-2000:]}")
            yield container
        finally:
            container.power_off()


def _has_ended(pid: int) -> bool:
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] == "Z"
    except OSError:
        return True


def _find_systemd_pid(starter: int) -> int:
    """Return the PID of the child of `unshare` once it has become systemd, otherwise 0."""
    try:
        children = Path(f"/proc/{starter}/task/{starter}/children").read_text().split()
        name = Path(f"/proc/{children[0]}/comm").read_text().strip()
    except OSError, IndexError:
        return 0
    return int(children[0]) if name == "systemd" else 0
