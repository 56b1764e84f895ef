"""`backup.directory` on a second disk, under the packaged unit's sandbox."""

import re
import shlex

import pytest

from tests.support.packaging.debian_package import install_certmesh, needs_debian_host
from tests.system.packaging.debian_host import boot_host, run_json

pytestmark = needs_debian_host

DROP_IN = "/etc/systemd/system/certmesh.service.d/50-backup.conf"
UP = "certmesh up --timeout 3m"


class Primary:
    """A lone primary with a removable disk, whose files last until the next boot."""

    def __init__(self, host):
        self.host = host
        install_certmesh(host)
        self.sh("certmesh init home --profile just-me --yes")

    def sh(self, script, *arguments):
        return self.host.check_output("sh", "-ec", script, "sh", *arguments)

    def ask(self, *words):
        return run_json(self.host, "certmesh", *words)

    def mount(self, point):
        script = """
        mkdir -p "$1" /run/disk
        mountpoint -q /run/disk || mount -t tmpfs -o mode=755 disk /run/disk
        mount --bind /run/disk "$1"
        mount --make-private "$1"
        """
        self.sh(script, point)

    def get_pid(self):
        return self.sh("systemctl show --property=MainPID --value certmesh")

    def check_backup_reaches_disk(self):
        name = self.ask("backup", "create")["backup"]["name"]
        assert self.sh('find /run/disk -name "$1"', name)
        assert self.list_backup_problems() == []

    def list_backup_problems(self):
        return [one for one in self.ask("status")["problems"] if one["code"] == "backup.failed"]

    def list_disk_warnings(self):
        checks = self.ask("doctor")["findings"]
        return [one for one in checks if one["check"] == "disk" and "backup" in one["detail"]]


@pytest.fixture
def atlas(tmp_path):
    with boot_host(tmp_path) as host:
        yield Primary(host)


@pytest.mark.parametrize("directory", ["/mnt/my 100%n disk/ca", "/media/usb"])
def test_disk_may_come_and_go(atlas, directory):
    point = directory.removesuffix("/ca")
    atlas.mount(point)
    atlas.sh(UP)
    assert atlas.ask("config", "set", "backup.directory", directory, "--dry-run")["changed"]
    assert not atlas.host.path_exists(DROP_IN)
    atlas.sh('certmesh config set backup.directory "$1"', directory)
    atlas.check_backup_reaches_disk()
    assert atlas.list_disk_warnings() == []
    pid = atlas.get_pid()
    assert not atlas.ask("config", "set", "backup.directory", directory)["changed"]

    atlas.sh('umount "$1"', point)
    assert atlas.ask("backup", "create")["code"] == "storage"
    assert "mount" in atlas.list_backup_problems()[0]["remedy"]
    atlas.mount(point)
    atlas.check_backup_reaches_disk()
    assert atlas.get_pid() == pid

    atlas.host.reboot()
    atlas.sh(UP)
    assert atlas.ask("backup", "create")["code"] == "storage"
    assert atlas.list_disk_warnings()
    assert atlas.sh('ls -A "$1"', point) == ""
    atlas.mount(point)
    atlas.sh('install -d -o certmesh "$1"', directory)  # the reboot has emptied this disk
    atlas.check_backup_reaches_disk()

    for is_first in (True, False):
        assert atlas.ask("config", "unset", "backup.directory")["changed"] == is_first
        assert not atlas.host.path_exists(DROP_IN)
    atlas.sh("certmesh backup create")
    atlas.sh('certmesh config set backup.directory "$1"; dpkg --purge certmesh', directory)
    assert not atlas.host.path_exists(DROP_IN.rpartition("/")[0])
    assert atlas.sh("find /run/disk -name '*.cmbackup'")


def test_advice_repairs_a_value_that_was_edited_into_the_file(atlas):
    atlas.mount("/mnt/a disk")
    atlas.sh("""
    install -d -o certmesh "/mnt/a disk/ca"
    printf '[backup]\\ndirectory = "/mnt/a disk/ca"\\n' >>/etc/certmesh/certmesh.toml
    """)
    atlas.sh(UP)
    (warning,) = atlas.list_disk_warnings()
    assert atlas.ask("backup", "create")["code"] == "storage"
    (problem,) = atlas.list_backup_problems()
    command = re.search(r"certmesh config set .*", problem["remedy"])[0]
    assert shlex.join(("backup.directory", "/mnt/a disk/ca")) in warning["hint"]
    atlas.sh(command)
    assert atlas.list_backup_problems() == []
    atlas.check_backup_reaches_disk()
    assert atlas.list_disk_warnings() == []


def test_unusable_directory_is_refused_and_nothing_changes(atlas):
    atlas.mount("/mnt/full")
    atlas.sh("""
    mkdir -p /home/ann /mnt/empty /mnt/listed /media/ann/usb; chmod 750 /media/ann
    touch /mnt/full/photo
    echo 'LABEL=usb /mnt/listed ext4 noauto 0 0' >>/etc/fstab
    runuser -u certmesh -- ln -s /etc /var/lib/certmesh/link
    """)
    snapshot = "cat /etc/certmesh/certmesh.toml; find /home /mnt /media -printf '%p %u %m\\n'"
    before = atlas.sh(snapshot)
    for directory in (
        *("/home/ann/ca", "/root/ca", "/mnt/empty", "/mnt/listed/ca", "/mnt/missing/ca"),
        *("/mnt/full", "/mnt/full/photo", "/media/ann/usb/ca", '/mnt/a"b', "/mnt/a\nb"),
        "/var/lib/certmesh/link/new",
    ):
        refusal = atlas.ask("config", "set", "backup.directory", directory)
        assert refusal.get("hint"), (directory, refusal)
        assert atlas.sh(snapshot) == before
        assert not atlas.host.path_exists(DROP_IN)
    assert not atlas.host.path_exists("/etc/new")

    done = atlas.host.run("certmesh", "config", "set", "backup.directory", "/mnt/empty/ca")
    assert (done.returncode, "same file system" in done.stderr) == (0, True)
    atlas.sh(f"{UP}; certmesh backup create; ls /mnt/empty/ca/*.cmbackup")
