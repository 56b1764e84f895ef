"""Another label and DNS name in front of the same application readmit nobody."""

from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from broker.cli.api.client import APIClient
from broker.cli.commands.cert.services.declared import lists
from broker.cli.commands.cert.services.sites import guard, predecessors
from broker.cli.commands.cert.services.steps.entry import Entry, Kind
from broker.common import errors
from broker.common.proxy import site_records
from tests.support.mesh.site_lists import add_service, add_site, disallow, list_sites, make_device
from tests.support.services.fake_proxies import FakeHost

pytestmark = pytest.mark.long
BOTH = ("anna", "ben")


@pytest.fixture
def api(real_mesh, monkeypatch, tmp_path):
    """Ben was taken off the site `sync`."""
    atlas = real_mesh["atlas"]
    for name in BOTH:
        make_device(atlas, f"{name}-phone", name)
    add_site(real_mesh, "atlas", "sync", *BOTH)
    disallow(atlas, "ben", "sync")
    FakeHost(monkeypatch, tmp_path).record(
        label="sync", names=("sync-atlas.local",), backend="127.0.0.1:8384", check="c:1"
    )
    return APIClient(atlas.broker.paths.api_socket, 10_000, errors.UnavailableError("down"), "ann")


def list_left_out(api, label, backend="localhost:8384"):
    options = {"allow": BOTH, "backend": backend}
    entry = Entry(kind=Kind.SITE, label=label, names=(), options=options, locations={"": "f:1"})
    return lists.compare(api, "atlas", [entry]).differences[label].withdrawn


def rename(old, label):
    """Leave the records of a run that has pruned `old`, while `label` waits for its approval."""
    record = site_records.read(old)
    inherited = predecessors.read_names(None, record.backend)
    names = (f"{label}-atlas.local",)
    record = replace(record, label=label, names=names, text="", predecessor_names=inherited)
    site_records.save(record)
    site_records.delete(old)
    return record


def test_plan_leaves_out_only_for_the_same_backend(api):
    assert list_left_out(api, "files") == ("ben",)
    assert list_left_out(api, "files", "localhost:8385") == ()


def test_removal_outlasts_two_renames_and_the_hosts_records(api, real_mesh):
    ctx = SimpleNamespace(
        create_api_client=lambda: api, settings=SimpleNamespace(listen=SimpleNamespace(check="c:1"))
    )
    for old, label in (("sync", "files"), ("files", "docs")):
        record = rename(old, label)
        assert list_left_out(api, label) == ("ben",)
        add_service(real_mesh, "atlas", label)
        guard.prepare(ctx, SimpleNamespace(new=record, starts_list=True), BOTH)
        assert list_sites(real_mesh["atlas"])[f"{label}@atlas"] == ("anna",)
        site_records.save(replace(record, text="x", predecessor_names=()))
        assert list_left_out(api, label) == ("ben",)
