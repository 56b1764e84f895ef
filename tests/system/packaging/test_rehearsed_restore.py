"""A rehearsal under the package's systemd unit stays one through a reboot."""

from contextlib import ExitStack

import pytest

from tests.support.packaging.debian_package import needs_debian_host
from tests.support.polling import eventually
from tests.system.packaging.home import HEAL_S, PASSPHRASE, Home

pytestmark = [pytest.mark.timeout(900), *needs_debian_host, pytest.mark.long]

RESTORE = "certmesh backup restore /root/home.cmbackup --kit-file - --yes"


def test_packaged_rehearsal_opens_no_port_after_a_reboot_and_gives_way_to_a_restore(tmp_path):
    with ExitStack() as stack:
        site = Home(tmp_path, stack)
        for name in ("atlas", "spare"):
            site.add_machine(name)
        init = "certmesh init home --profile just-me --passphrase-file - --kit /root/kit --yes"
        site.sh("atlas", f"{init}; certmesh up --timeout 3m", PASSPHRASE)
        site.make_device("phone")
        site.sh("atlas", "certmesh backup create -o /root/home.cmbackup")
        kit = site.sh("atlas", "cat /root/kit")
        backup = site.sh("atlas", "base64 /root/home.cmbackup")
        site.sh("spare", "base64 -d >/root/home.cmbackup", backup)
        listeners = site.sh("spare", "ss -Hlntu")

        site.sh("spare", f"{RESTORE} --rehearse; certmesh up --timeout 3m", kit)
        site.hosts["spare"].power_off()
        site.switch_on("spare")
        problems = eventually(lambda: site.ask("spare", "status").get("problems"), within_s=HEAL_S)
        assert [problem["code"] for problem in problems] == ["restore.rehearsal"]
        site.sh("spare", "systemctl reload certmesh")
        assert site.sh("spare", "ss -Hlntu") == listeners
        assert "phone" in site.sh("spare", "certmesh device list")
        assert site.ask("spare", "doctor")["warnings"] == 1
        assert site.ask("spare", "trust install --yes")["reason"] == "node.rehearsal"

        site.sh("spare", "certmesh ca destroy --rehearsal --yes")
        assert site.sh("spare", "systemctl is-active certmesh || true") == "inactive\n"
        site.sh("atlas", "certmesh device revoke phone --yes")

        site.hosts["atlas"].power_off()
        site.sh("spare", f"{RESTORE}; certmesh up --timeout 3m", kit)
        site.sh("spare", "certmesh status --wait primary --timeout 3m || test $? = 3")
