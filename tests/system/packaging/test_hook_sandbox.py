"""`hook test` runs its command in the unit's sandbox. No node is needed."""

from pathlib import Path
from unittest.mock import Mock

from broker.cli.service import sandbox
from tests.support.packaging.debian_package import needs_debian_host
from tests.system.packaging import debian_host

pytestmark = needs_debian_host


def test_sandbox_needs_no_system_bus_and_leaves_nothing_behind(tmp_path, monkeypatch):
    unit = Path(sandbox.__file__).with_name("system.service").read_text()
    monkeypatch.setattr(sandbox, "run_system_command", lambda _: unit)
    prefix = sandbox.build_command_prefix(Mock())
    with debian_host.boot_host(tmp_path) as host:
        host.check_output("sh", "-c", "useradd -rU certmesh; mkdir /var/lib/certmesh")
        host.check_output("systemctl", "mask", "--now", "dbus.socket", "dbus.service")
        host.check_output("rm", "-f", "/run/dbus/system_bus_socket")
        for status in (0, 2):
            done = host.run(*prefix, "/bin/sh", "-c", f"id -un; touch /srv/file; exit {status}")
            assert (done.returncode, done.stdout) == (status, "certmesh\n")
            assert "Read-only file system" in done.stderr
        assert host.run(*prefix, "/missing").returncode != 0
        assert "certmesh" not in host.check_output("sh", "-c", "ls /run; systemctl --failed")
