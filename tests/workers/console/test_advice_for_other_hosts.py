"""A suggested command has this node's `--home` only if it is for this host."""

import html
import re

import pytest
from click.testing import CliRunner
from msgspec.structs import replace

from broker.cli.root_command import root
from broker.wire.certificates.deployments import DetailParts
from tests.support.mesh.deployment_reports import issue, report
from tests.support.pages.site_mesh import Session, run_site_mesh

pytestmark = pytest.mark.long
BROKEN = {"state": "failed", "step": "reload", "detail": "no such unit"}


@pytest.fixture
def net(make_mesh):
    with run_site_mesh(make_mesh) as running:
        yield running


@pytest.fixture
def session(net):
    return Session(net.create_login_url("admin"))


@pytest.mark.parametrize("host", ["nas", "atlas"])
@pytest.mark.parametrize(
    "fault",
    [
        {"state": "stale", "step": "probe", "detail": "old; see certmesh cert show wiki"},
        {
            **BROKEN,
            "detail": "refused; run certmesh cert edit wiki",
            "parts": DetailParts("refused", "run certmesh cert edit wiki"),
        },
        {**BROKEN, "fails_crl_test": True, "probes": ("tcp://127.0.0.1:443",)},
    ],
    ids=["quoted", "remedy", "crl"],
)
def test_only_commands_for_this_host_have_its_home(net, session, certmesh_on_atlas, host, fault):
    report(net.mesh, replace(issue(net.mesh, host), **fault), host=host)
    paths = ("/", "/deployments", f"/deployments/wiki@{host}")
    texts = {path: html.unescape(session.open(path)) for path in paths}
    for command in ("status", "status -v"):
        texts[command] = certmesh_on_atlas(command)
    for place, text in texts.items():
        homes = re.findall(r"certmesh (--home \S+ )?cert \w+ wiki(?!@| --backend)", text)
        assert {bool(home) for home in homes} == {host == "atlas"}, (place, homes)


@pytest.fixture
def certmesh_on_atlas(net):
    home = str(net.atlas.broker.paths.home)
    return lambda line: CliRunner().invoke(root, ["--home", home, *line.split()]).stdout
