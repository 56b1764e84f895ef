"""The .rpm and the tarball under systemd. Debian stands in for the systems that use them."""

import shutil

import pytest

from contrib.packages import formats, targets
from tests.support.packaging.debian_package import lay_out_package, needs_debian_host
from tests.system.packaging.platforms import hosts
from tests.system.packaging.platforms.hosts import shell

pytestmark = needs_debian_host


def build(pack, release, directory):
    target = targets.find_native()
    return pack(lay_out_package(target), target, release, directory, compress=False)


@pytest.mark.skipif(not shutil.which("rpmbuild"), reason="rpm is missing (try .ci/install all)")
def test_rpm_installs_upgrades_and_uninstalls(tmp_path):
    with hosts.boot(tmp_path, "trixie") as host:
        old, new = (hosts.upload(host, build(formats.pack_rpm, f"1.0-{n}", tmp_path)) for n in "12")
        # rpm does not know what dpkg has installed.
        shell(host, f"rpm --nodeps --install {old}")
        assert ".so" not in shell(host, "rpm --query --provides certmesh")
        hosts.start_primary(host)
        hosts.add_site_and_login(host)
        show_pid = "systemctl show certmesh --property=MainPID"
        before = shell(host, show_pid)

        shell(host, f"rpm --nodeps --upgrade {new}")
        assert shell(host, show_pid) != before
        hosts.check_site_and_login(host)
        shell(host, "rpm --nodeps --verify certmesh")

        hosts.check_removal_and_return(host, "rpm --erase certmesh", f"rpm --nodeps -i {new}")
        shell(host, "systemctl is-enabled certmesh")


def test_tarball_runs_a_service_on_a_host_without_python(tmp_path):
    with hosts.boot(tmp_path, "bullseye") as host:
        assert not host.path_exists("/usr/bin/python3")
        file = hosts.upload(host, build(formats.pack_tar, "1.0-1", tmp_path))
        shell(host, f"tar -C /opt -xf {file}; ln -s /opt/certmesh/bin/certmesh /usr/bin/")
        assert host.path_exists("/opt/certmesh/share/doc/certmesh/docs/guides/recover.md")
        shell(host, "certmesh service install")
        hosts.start_primary(host)
        hosts.add_site_and_login(host)
        hosts.check_site_and_login(host)

        # The limit on user namespaces belongs to the shared kernel. This gives the same status.
        shell(host, "certmesh down; mkdir -p /etc/systemd/system/certmesh.service.d")
        drop_in = "/etc/systemd/system/certmesh.service.d/user.conf"
        shell(host, f"printf '[Service]\\nUser=missing\\n' >{drop_in}; systemctl daemon-reload")
        assert "PrivateUsers=no" in host.run("certmesh", "up").stderr
        assert "PrivateUsers=no" in host.run("certmesh", "doctor").stdout
