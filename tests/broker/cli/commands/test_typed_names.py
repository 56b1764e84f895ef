"""`certmesh person` shows names as they were typed, and its JSON has them as they are stored."""

import pytest

from tests.support.cli.real_console import running_console
from tests.support.mesh.site_lists import make_device

pytestmark = pytest.mark.long


@pytest.fixture
def real_mesh(make_mesh):
    mesh = make_mesh()
    with running_console(mesh["atlas"].broker):
        yield mesh


def test_list_is_sorted_and_typed_and_json_keeps_the_stored_names(real_mesh, certmesh):
    for number, name in enumerate(("Zoë", "Åsa", "McKay")):
        make_device(real_mesh["atlas"], f"pixel-{number}", name)
    rows = certmesh("person", "list").out.splitlines()[1:]
    assert [row.split()[0] for row in rows] == ["Åsa", "McKay", "Zoë"]
    assert "McKay" in certmesh("person", "show", "mckay").out
    listed = certmesh("person", "list", "--json").body
    assert {one["person"] for one in listed["access"]} == {"åsa", "mckay", "zoë"}


def test_revoke_suggests_the_person_with_accents_and_ends_nothing(real_mesh, certmesh):
    make_device(real_mesh["atlas"], "pixel", "Jürgen Groß")
    for option in ("--dry-run", "--yes"):
        result = certmesh("person", "revoke", "Jurgen Gross", option)
        assert "person revoke 'jürgen groß'" in " ".join(result.err.split())
    assert real_mesh["atlas"].broker.ledger.list_owned_client_devices()
