"""Run Avahi, the mDNS daemon of most Linux systems, on a lab host."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.support.lab.host import LabHost
from tests.support.polling import eventually
from tests.support.services.third_party_programs import (
    find_program_or_skip_test,
    make_env_with_library_paths,
)

_SCRIPT = """
mount -t tmpfs tmpfs /run; mkdir /run/avahi-daemon
(cat /etc/passwd; echo avahi:x:100:65534::/:/bin/false) >/run/passwd
(cat /etc/group; echo avahi:x:65534:) >/run/group
mount --bind /run/passwd /etc/passwd; mount --bind /run/group /etc/group
printf '[server]\\nenable-dbus=no\\n' >/run/avahi.conf
export LD_LIBRARY_PATH="$2"
exec "$1" --no-drop-root --no-chroot --no-rlimits -f /run/avahi.conf >"$3" 2>&1
"""
"""Starts avahi-daemon, after creating its account and directory in the host's mount namespace."""


@contextmanager
def run_avahi_daemon(host: LabHost, log: Path, name: str = "") -> Iterator[None]:
    """Run Avahi until it has its host's name, or `name` after a conflict, which `log` shows."""
    arguments = (
        find_program_or_skip_test("avahi-daemon"),
        make_env_with_library_paths()["LD_LIBRARY_PATH"],
        str(log),
    )
    log.touch()
    with host.background("sh", "-c", _SCRIPT, "sh", *arguments):
        eventually(lambda: f"Host name is {name or host.name}.local" in log.read_text())
        yield
