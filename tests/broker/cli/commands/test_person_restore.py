"""`certmesh person restore-lists`, after the host nas has rejoined."""

import pytest

from broker.cli.context import CLIContext
from broker.common.runtime.exit_codes import Exit
from tests.support.cli.real_console import running_console
from tests.support.mesh.site_lists import add_service, add_site, list_sites, make_device

RESTORE = ("--operator", "ann", "--timeout", "1s", "person", "restore-lists")
RESTORED = {"photos@nas": ("anna", "ben")}


@pytest.fixture
def real_mesh(make_mesh):
    """The host oak has not reported since."""
    mesh = make_mesh("nas", "oak")
    for name in ("anna", "ben"):
        make_device(mesh["atlas"], f"{name}-phone", name)
    add_site(mesh, "nas", "photos", "anna", "ben")
    mesh["oak"].down = True
    mesh.run(2_000)
    mesh.join("nas", 9, rejoin=True)
    mesh.run(2_000)
    with running_console(mesh["atlas"].broker, lambda: mesh.run(500)):
        yield mesh


def is_reported(certmesh):
    return "person restore-lists" in certmesh("status").out


def test_yes_suffices_only_once_all_hosts_have_reported(real_mesh, certmesh):
    add_service(real_mesh, "nas", "photos")
    refused = certmesh(*RESTORE, "--yes")
    assert refused.status != Exit.OK
    assert "oak" in refused.err
    assert list_sites(real_mesh["atlas"]) == {}
    real_mesh["oak"].down = False
    real_mesh.run(10_000)
    assert certmesh(*RESTORE).status == Exit.USAGE
    assert certmesh(*RESTORE, "--dry-run").status == Exit.OK
    assert is_reported(certmesh)
    done = certmesh(*RESTORE, "--yes")
    assert (done.status, list_sites(real_mesh["atlas"])) == (Exit.OK, RESTORED)
    assert "photos@nas, list of 20" in done.out
    assert "later removals may be missing" in done.err
    assert not is_reported(certmesh)
    assert certmesh(*RESTORE, "--json").body["changed"] is False


@pytest.mark.parametrize(("typed", "listed"), [("y\n", RESTORED), ("n\n", {})])
def test_terminal_is_asked_in_spite_of_yes(real_mesh, certmesh, monkeypatch, typed, listed):
    monkeypatch.setattr(CLIContext, "is_interactive", True)
    add_service(real_mesh, "nas", "photos")
    assert "without waiting for oak" in certmesh(*RESTORE, "--yes", typed=typed).err
    assert list_sites(real_mesh["atlas"]) == listed


def test_list_waits_for_its_service_or_is_dismissed(real_mesh, certmesh):
    waiting = certmesh(*RESTORE, "--yes", "--json")
    assert (waiting.status, waiting.body["lists"][0]["names"]) == (Exit.ATTENTION, ["anna", "ben"])
    assert certmesh(*RESTORE, "--dismiss", "--dry-run").status == Exit.OK
    assert is_reported(certmesh)
    assert certmesh(*RESTORE, "--dismiss", "--json").body["changed"]
    assert not is_reported(certmesh)
    assert list_sites(real_mesh["atlas"]) == {}


@pytest.mark.usefixtures("real_mesh")
def test_unknown_site_is_refused(certmesh):
    assert certmesh(*RESTORE, "fotos", "--json").body["code"] == "not_found"
