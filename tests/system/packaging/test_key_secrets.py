"""The passphrase and the recovery kit open what they should, on packaged hosts."""

from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.support.packaging.debian_package import (
    build_package,
    install_certmesh,
    needs_debian_host,
)
from tests.system.packaging.home import PASSPHRASE, Home

pytestmark = [pytest.mark.timeout(1500), *needs_debian_host, pytest.mark.long]


@pytest.fixture
def site(tmp_path):
    with ExitStack() as stack:
        yield Home(tmp_path, stack)


def test_passphrase_opens_the_root_key_after_reboot_upgrade_and_handovers(site):
    def use_root_key(label):
        site.wait_until_healthy()
        for line in (f"reissue --domain {label}.corp", f"request /root/{label}.csr"):
            site.sh("atlas", f"certmesh ca {line} --passphrase-file -", PASSPHRASE)

    def promote(name):
        site.wait_until_healthy()
        site.sh(name, "certmesh standby promote --yes")
        site.wait_until_primary(name)

    site.create_mesh()
    site.sh("atlas", "certmesh standby nominate birch --wait 2m")
    site.sh("atlas", "systemctl stop certmesh")
    site.hosts["atlas"].power_off()
    site.boot("atlas")
    use_root_key("reboot")
    promote("atlas")
    install_certmesh(site.hosts["atlas"], build_package("1.0.1"))
    use_root_key("upgrade")
    for name in ("birch", "atlas"):
        promote(name)
        use_root_key(name)
    start = "certmesh ca rollover start --passphrase-file - --json"
    assert "ca.not_cross_signed" not in site.sh("atlas", start, PASSPHRASE)


def test_new_kit_restores_the_ca_after_a_rollover_and_the_old_kit_does_not(site):
    def locate_backup(name):
        return Path(f"/proc/{site.hosts[name].pid}/root/root/home.cmbackup")

    old = site.create_mesh()
    site.sh("atlas", "certmesh standby nominate birch --wait 2m")
    site.hosts["birch"].power_off()
    new = site.sh("atlas", "certmesh ca slot add recovery --passphrase-file -", PASSPHRASE)
    site.sh("atlas", "certmesh ca rollover start --passphrase-file -", PASSPHRASE)
    site.boot("birch")
    site.sh("atlas", "certmesh ca rollover status --wait 3m; certmesh ca rollover finish --yes")
    site.wait_until_healthy()
    for name in ("atlas", "birch"):
        site.sh(name, "certmesh backup create -o /root/home.cmbackup")
        scheduled = [entry["path"] for entry in site.ask(name, "backup list")["backups"]]
        for file in ("/root/home.cmbackup", scheduled[0]):
            site.sh(name, f"certmesh backup verify {file} --kit-file -", new)
            site.sh(name, f"! certmesh backup verify {file} --kit-file -", old)

    backup = locate_backup("atlas").read_bytes()
    for name in ("birch", "atlas"):
        site.hosts.pop(name).power_off()
    site.add_machine("atlas")
    locate_backup("atlas").write_bytes(backup)
    site.sh("atlas", "certmesh backup restore /root/home.cmbackup --kit-file - --yes", new)
    site.sh("atlas", "certmesh up --timeout 3m")
    site.wait_until_primary("atlas")
    site.sh("atlas", "certmesh ca request /root/ca.csr --kit-file -", new)
    site.sh("cedar", "certmesh cert renew --timeout 3m")
