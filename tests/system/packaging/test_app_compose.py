"""Compose projects reach `served` when their operator follows the printed steps once."""

import json
import re
from typing import NamedTuple

import pytest
import yaml  # comes with schemathesis

from broker.common.runtime.exit_codes import Exit
from tests.support.packaging.debian_package import install_certmesh, needs_debian_host
from tests.support.polling import eventually
from tests.system.packaging import debian_host, engines
from tests.system.packaging.deployment_site import MEMBER, ROOT_PEM, WAIT_S, Site

pytestmark = needs_debian_host
LAN_ADDRESS, GIT_UID = "192.168.77.10", 4321
PLAIN_HTTP = "daemon off; pid /tmp/pid; events {} http { access_log off; server { listen 8443; } }"
PREPARE = f"""
ip link add lan type bridge; ip address add {LAN_ADDRESS}/24 dev lan; ip link set lan up
echo git:x:{GIT_UID}:{GIT_UID}::/:/bin/sh >>/srv/image/etc/passwd
tar -cC /srv/image . | docker import -c 'ENV PATH=/bin:/usr/sbin' - web
tar -cC /srv/image . | docker import -c 'ENV PATH=/bin:/usr/sbin' -c 'USER git' - named
"""


class Project(NamedTuple):
    label: str
    image: str
    command: str
    address: str
    port: int
    uid: int


PROJECTS = {
    "named-user": Project("forge", "named", "nginx", "", 8441, GIT_UID),
    "lan-address": Project("photos", "web", "nginx", LAN_ADDRESS, 8442, 0),
    "drops-privileges": Project(
        "vault", "web", "sh -c 'su git -c /usr/sbin/nginx & wait $$!'", "", 8444, GIT_UID
    ),
}


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with debian_host.boot_host(tmp_path_factory.mktemp("site")) as host:
        site = Site(host)
        engines.install(site, "docker")
        debian_host.install_debian_packages(host, "docker-compose")
        site.shell(PREPARE)
        install_certmesh(host)
        site.shell("certmesh init home --listen 127.0.0.2 </dev/null; certmesh up --timeout 3m")
        site.shell(f"certmesh ca export >{ROOT_PEM}")
        yield site


def certmesh(site, line, status=Exit.OK):
    done = site.host.run("env", "CERTMESH_OPERATOR=ann", "certmesh", *line.split())
    assert done.returncode == status, done.stdout + done.stderr
    return done


def compose(site, project, arguments):
    site.shell(f"cd /srv/{project.label}; /usr/bin/docker-compose {arguments}")


def write_project(site, project, configuration, volumes=()):
    directory = f"/srv/{project.label}"
    service = {
        "image": project.image,
        "command": project.command,
        "stop_grace_period": "1s",
        "network_mode": "bridge",
        "ports": [f"{project.address}:{project.port}:8443".lstrip(":")],
        "volumes": [f"{directory}:/etc/nginx", *volumes],
    }
    site.shell(f"mkdir -p {directory}")
    site.write(f"{directory}/nginx.conf", configuration)
    site.write(f"{directory}/compose.yaml", json.dumps({"services": {project.label: service}}))


def follow_steps(site, project, up="up -d"):
    """Move a project from HTTP to HTTPS, and return the notes of `cert add`."""
    label = project.label
    write_project(site, project, PLAIN_HTTP)
    compose(site, project, up)
    options = f"--name {label}.home.arpa --container {label} --probe {project.port}"
    done = certmesh(site, f"cert add {label} {options}", Exit.ATTENTION)
    volumes = yaml.safe_load(re.search(r"volumes:\n.*", done.stdout)[0])["volumes"]
    write_project(site, project, engines.NGINX.format(label=label, port=8443), volumes)
    compose(site, project, "up -d")
    wait_until_served(site, project, f"{label}.home.arpa")
    return done.stderr


def wait_until_served(site, project, name):
    route = f"::{project.address or '127.0.0.1'}:{project.port}"
    curl = ("curl", "-sf", "--noproxy", "*", "--cacert", ROOT_PEM, "--connect-to", route)
    eventually(lambda: site.host.run(*curl, f"https://{name}").returncode == 0)
    eventually(lambda: site.get_deployment(project.label, MEMBER)["state"] == "served", WAIT_S)


@pytest.mark.parametrize("project", PROJECTS.values(), ids=PROJECTS)
def test_project_is_served_gains_a_name_and_takes_the_suggested_reload(site, project):
    label = project.label
    notes = follow_steps(site, project)
    assert int(site.shell(f"stat -c %u /etc/ssl/certmesh/{label}/key.pem")) == project.uid

    certmesh(site, f"cert edit {label} --add-name www.{label}.home.arpa")
    for name in (f"{label}.home.arpa", f"www.{label}.home.arpa"):
        wait_until_served(site, project, name)

    started = engines.inspect(site, "docker", f"{label}_{label}_1", "StartedAt")
    certmesh(site, re.search(r"cert edit .* reload", notes)[0])
    certmesh(site, f"cert renew {label}")
    assert engines.inspect(site, "docker", f"{label}_{label}_1", "StartedAt") == started


def test_project_is_changed_while_it_is_down_and_then_renamed(site):
    project = Project("wiki", "named", "nginx", LAN_ADDRESS, 8445, GIT_UID)
    follow_steps(site, project, "up --no-start")
    compose(site, project, "down")
    certmesh(site, "cert edit wiki --add-name docs.home.arpa", Exit.ATTENTION)
    assert "wiki" not in site.shell("docker ps --all")

    compose(site, project, "-p docs up -d")
    findings = site.ask("certmesh", "doctor")["findings"]
    (hint,) = (one["hint"] for one in findings if "docs_wiki_1" in one["detail"])
    certmesh(site, re.search(r"cert edit wiki --container \w+", hint)[0])
    wait_until_served(site, project, "docs.home.arpa")
    certmesh(site, "cert renew wiki")
