"""A renewal that nginx cannot load, on the packaged node under systemd."""

import pytest

from broker.common.runtime.exit_codes import Exit
from tests.support.packaging.debian_package import build_package, needs_debian_host
from tests.support.polling import eventually
from tests.system.packaging import debian_host
from tests.system.packaging.deployment_site import MEMBER, PRIMARY, WAIT_S, Site

pytestmark = [*needs_debian_host, pytest.mark.journey]


def test_site_keeps_its_certificate_and_the_ca_reports_the_failure_until_it_is_repaired(tmp_path):
    with debian_host.boot_host(tmp_path) as host:
        debian_host.install_debian_packages(host, "sudo", "nginx")
        site = Site(host)
        site.set_up(build_package())
        site.grant("nginx")
        site.add_preset("nginx", "nginx")
        serial = site.wait_until_served("nginx", 443).lstrip("0")

        site.shell("echo typo >/etc/nginx/conf.d/typo.conf")
        assert host.run(*MEMBER, "cert", "renew", "nginx").returncode == Exit.FAILED
        assert site.fetch_serial("nginx", 443) == serial
        eventually(lambda: site.get_deployment("nginx").get("step") == "reload", WAIT_S)
        assert host.run(*PRIMARY, "status").returncode == Exit.ATTENTION

        site.shell("rm /etc/nginx/conf.d/typo.conf")
        host.check_output(*MEMBER, "cert", "renew", "nginx", "--timeout", "3m")
        assert site.fetch_serial("nginx", 443) not in {"", serial}
        eventually(lambda: host.run(*PRIMARY, "status").returncode == Exit.OK, WAIT_S)
