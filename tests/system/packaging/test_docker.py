"""One command gives a Docker container its certificate, on the packaged node under systemd."""

import pytest
import yaml  # comes with schemathesis

from broker.common.runtime.exit_codes import Exit
from tests.support.packaging.debian_package import install_certmesh, needs_debian_host
from tests.support.polling import eventually
from tests.system.packaging import debian_host, engines
from tests.system.packaging.deployment_site import ROOT_PEM, Site

pytestmark = needs_debian_host
ADD = "certmesh cert add web --name web.home.arpa --container web --probe 8443 -- nginx -s reload"


@pytest.mark.journey
def test_container_serves_each_renewal_and_still_starts_with_docker(tmp_path):
    with debian_host.boot_host(tmp_path) as host:
        site = Site(host)
        engines.install(site, "docker")
        install_certmesh(host)
        site.shell("certmesh init home --listen 127.0.0.2 </dev/null; certmesh up --timeout 3m")
        site.shell(f"certmesh ca export >{ROOT_PEM}")
        engines.create(site, "docker", "web", 8443)

        done = host.run("env", "CERTMESH_OPERATOR=ann", *ADD.split())
        assert done.returncode == Exit.ATTENTION, done.stderr
        (volume,) = yaml.safe_load(done.stdout[done.stdout.index("volumes:") :])["volumes"]
        engines.create(site, "docker", "web", 8443, f"-v {volume}")
        first = eventually(lambda: site.fetch_serial("web", 8443))

        renewed = site.ask("certmesh", "cert", "renew", "web")["after"].lstrip("0")
        assert site.fetch_serial("web", 8443) == renewed != first
        site.shell("systemctl restart docker")
        eventually(lambda: site.fetch_serial("web", 8443) == renewed)
        assert "docker" not in host.check_output("id", "certmesh")


def test_doctor_warns_until_the_running_node_has_left_the_docker_group(tmp_path):
    def list_commands():
        findings = site.ask("certmesh", "doctor")["findings"]
        return [
            one["hint"].partition("run: ")[2] for one in findings if one["check"] == "containers"
        ]

    with debian_host.boot_host(tmp_path) as host:
        site = Site(host)
        debian_host.install_debian_packages(host, "sudo")
        install_certmesh(host)
        site.shell("groupadd -f docker; gpasswd -a certmesh docker")
        site.shell("certmesh init home --listen 127.0.0.2 </dev/null; certmesh up --timeout 3m")
        (command,) = list_commands()
        site.shell(command.split(" && ")[0])  # leaves the group without restarting the node
        (command,) = list_commands()
        site.shell(command)
        assert list_commands() == []
