"""A file's audiences are compared with the lists, which change only in a sync."""

import pytest

from broker.cli.api.client import APIClient
from broker.cli.commands.cert.services.declared import lists
from broker.cli.commands.cert.services.steps.entry import Entry, Kind
from broker.common import errors
from broker.wire.people import sites
from tests.support.mesh.site_lists import add_site, disallow, end_person, list_sites, make_device

pytestmark = pytest.mark.long


@pytest.fixture
def atlas(real_mesh):
    atlas = real_mesh["atlas"]
    for name in ("anna", "ben", "cleo"):
        make_device(atlas, f"{name}-phone", name)
    add_site(real_mesh, "atlas", "wiki", "anna", "ben", "host:nas")
    return atlas


@pytest.fixture
def api(atlas):
    return APIClient(atlas.broker.paths.api_socket, 10_000, errors.UnavailableError("down"), "ann")


def declare(label, *allowed):
    locations = {"": "f.toml:1", "allow": "f.toml:3"}
    options = {"allow": allowed}
    return Entry(kind=Kind.SITE, label=label, names=(), options=options, locations=locations)


def compare(api, *entries):
    return lists.compare(api, "atlas", entries)


def test_export_has_no_drift_and_open_sites_are_not_compared(api):
    exported = lists.read(api, ["wiki", "new"])
    assert exported == {"wiki": ("anna", "ben", "host:nas"), "new": ()}
    found = compare(api, declare("wiki", *exported["wiki"]), declare("open", "everyone"))
    assert {label: one.has_drift for label, one in found.differences.items()} == {"wiki": False}
    assert found.plan_sync() == ()


@pytest.mark.parametrize("nobody", [(), ("none",)])
def test_nobody_makes_everybody_surplus(api, nobody):
    found = compare(api, declare("wiki", *nobody)).differences["wiki"]
    assert found.surplus == ("anna", "ben", "member:nas")


def test_every_unknown_name_gets_its_place_and_correction(api, atlas):
    end_person(atlas, "cleo")
    found = compare(api, declare("wiki", "ana"), declare("new", "benn", "cleo"))
    assert [(one.detail[:8], one.hint) for one in found.faults] == [
        ("f.toml:3", "did you mean anna?"),
        ("f.toml:3", "did you mean ben?"),
    ]
    (advice,) = found.differences["new"].iter_advice()
    assert "person allow cleo new@atlas" in advice.text


def test_sync_adds_nobody_who_was_taken_off(api, atlas):
    disallow(atlas, "ben", "wiki")
    found = compare(api, declare("wiki", "ben", "cleo", "host:nas"), declare("new", "anna"))
    planned = (lists.Change(label="wiki", removed=("anna",), added=("cleo",)),)
    assert found.plan_sync() == planned
    assert list_sites(atlas) == {"wiki@atlas": ("anna", "member:nas")}
    assert lists.sync(api, "atlas", found) == planned
    assert list_sites(atlas) == {"wiki@atlas": ("cleo", "member:nas")}


def test_removal_during_the_question_beats_the_sync(api, atlas):
    found = compare(api, declare("wiki", "cleo"))
    disallow(atlas, "cleo", "wiki")
    lists.sync(api, "atlas", found)
    assert not any(list_sites(atlas).values())


def test_many_long_lists_are_compared_in_batches(api):
    names = [f"{number:080}" for number in range(20)]
    found = compare(api, *(declare(f"site{number}", *names) for number in range(64)))
    assert (found.failure, len(found.differences), len(found.faults)) == (None, 64, 64 * 20)


def test_primary_that_cannot_compare_starts_no_list(api, monkeypatch):
    monkeypatch.setattr(sites, "COMPARE_PATH", "/v1/lists/unknown")
    found = compare(api, declare("wiki", "anna", "cleo"), declare("new", "ben"), declare("empty"))
    assert [type(fault) for fault in found.faults] == [errors.ConflictError]
    assert found.plan_sync() == (lists.Change(label="wiki", removed=("ben", "member:nas")),)
    assert lists.read(api, ["wiki"]) == {"wiki": ("anna", "ben", "host:nas")}


def test_lists_that_cannot_be_read_are_not_called_empty(tmp_path):
    api = APIClient(tmp_path / "none", 100, errors.UnavailableError("down"))
    assert compare(api, declare("wiki", "anna")).failure is not None
    with pytest.raises(errors.MeshError):
        lists.read(api, ["wiki"])
