"""A repeated `--allow` changes no list, and says how the list differs."""

from types import SimpleNamespace

import msgspec
import pytest

from broker.cli.api import site_list
from broker.cli.commands.cert.services import output
from broker.cli.commands.cert.services.changes import SiteResult
from broker.cli.commands.cert.services.sites import defaults, listing, planning, publishing
from broker.common.proxy import site_records
from broker.common.proxy.site_records import SiteRecord, Trial
from broker.common.runtime.exit_codes import Exit
from broker.wire.base import Reply
from broker.wire.certificates.deployments import DeploymentReport
from broker.wire.hosts.roster import RevokeMember
from broker.wire.ids import Service
from tests.support.mesh.site_lists import (
    add_site,
    disallow,
    end_person,
    list_sites,
    make_device,
    start_list,
)

CARA = "Cara O'Neil, Jr."
RECORD = SiteRecord(
    "wiki", "/h", "", "nginx", "/f", "/p", ("wiki.local",), "app:80", text="x", check="c:1"
)


@pytest.fixture
def repeat(real_mesh, certmesh, tmp_path, monkeypatch):
    """Runs `cert add` for a site that admits anna and ben, and whose proxy needs no change."""
    for number, person in enumerate(("anna", "ben", "cleo", CARA)):
        make_device(real_mesh["atlas"], f"phone-{number}", person)
    add_site(real_mesh, "atlas", "wiki", "anna", "ben")
    (tmp_path / "wiki.json").write_bytes(msgspec.json.encode(RECORD))
    described = {}

    def apply(ctx, service, _config, change, **_):
        plan = planning.Plan(None, RECORD, RECORD, Trial("x"))
        site = SiteResult((), "nginx", "app:80", "/f", is_changed=False)
        site = listing.add_list(ctx, plan, site, service.host, change.allowed)
        described.update(output.describe_site(site))
        return output.print_site_problems(ctx, service, DeploymentReport("wiki", "served"), site)

    monkeypatch.setattr(site_records, "DIRECTORY", tmp_path)
    monkeypatch.setattr(defaults, "fill_in", lambda _ctx, entered, preset: (entered, preset))
    monkeypatch.setattr(publishing, "apply", apply)

    def run(*names):
        before = list_sites(real_mesh["atlas"])
        done = certmesh("cert", "add", "wiki", "--backend", "80", *(f"--allow={n}" for n in names))
        assert list_sites(real_mesh["atlas"]) == before
        difference = (described.get("surplus"), described.get("missing"))
        return SimpleNamespace(status=done.status, err=done.err, difference=difference)

    return run


def test_person_who_was_dropped_from_the_option_needs_attention(repeat):
    done = repeat("anna")
    assert (done.status, done.difference) == (Exit.ATTENTION, (("ben",), ()))
    assert "warning" in done.err
    assert "person disallow ben wiki@atlas" in done.err


@pytest.mark.parametrize("names", [(), ("none",), ("Ben,anna",)])
def test_same_list_needs_no_attention(repeat, names):
    done = repeat(*names)
    assert (done.status, done.difference) == (Exit.OK, ((), ()))
    assert "warning" not in done.err


def test_only_known_names_get_a_command(repeat):
    done = repeat("anna,ben,cleo,typo", CARA)
    assert (done.status, done.difference) == (Exit.ATTENTION, ((), ("cleo", "typo", CARA)))
    assert "person allow cleo wiki@atlas" in done.err
    assert done.err.count("person allow") == 2


@pytest.mark.parametrize("how", ["disallowed", "ended", "namesake"])
def test_nobody_is_advised_back_onto_the_list(repeat, real_mesh, how):
    atlas = real_mesh["atlas"]
    if how == "disallowed":
        disallow(atlas, "ben", "wiki")
    else:
        end_person(atlas, "ben")
    if how == "namesake":
        make_device(atlas, "new-phone", "ben")
    done = repeat("anna,ben")
    assert (done.status, done.difference) == (Exit.ATTENTION, ((), ("ben",)))
    assert "person allow" not in done.err


def test_person_whom_a_new_list_left_out_is_named_with_the_command(repeat, real_mesh, monkeypatch):
    monkeypatch.setattr(planning.Plan, "starts_list", True)
    end_person(real_mesh["atlas"], "ben")
    done = repeat("anna,ben")
    assert (done.status, done.difference) == (Exit.ATTENTION, ((), ("ben",)))
    assert "person allow ben wiki@atlas" in " ".join(done.err.split())


def test_list_that_cannot_be_read_is_not_called_equal(repeat, monkeypatch):
    monkeypatch.setattr(site_list, "fetch", lambda *_: None)
    done = repeat("anna")
    assert (done.status, done.difference) == (Exit.OK, (None, None))
    assert "warning" in done.err
    assert "person allow" not in done.err


def test_removal_is_remembered_on_a_replaced_host(real_mesh):
    atlas = real_mesh["atlas"]
    for person in ("anna", "ben"):
        make_device(atlas, f"{person}-phone", person)
    add_site(real_mesh, "nas", "wiki", "anna", "ben")
    disallow(atlas, "ben", "wiki")
    atlas.ask(Service.CONSOLE, RevokeMember("nas", "lost", "ann"), Reply)
    real_mesh.join("nas", 9, rejoin=True)
    add_site(real_mesh, "nas", "wiki")
    answer = start_list(real_mesh, "nas", "wiki", "anna", "ben", dry_run=True)
    assert (answer.addable, answer.withdrawn) == (("anna",), ("ben",))
