"""Whom the site from `trust check --for` admits, against a real broker."""

import pytest

from broker.cli.api import site_list
from broker.cli.commands.cert.services import admin
from broker.cli.commands.trust import proxy_service
from broker.common.runtime.exit_codes import Exit
from broker.wire.people.sites import SitesView
from tests.support.mesh.site_lists import add_service, add_site, allow, make_device

CHECK = ("trust", "check", "--for", "caddy")


def test_name_that_no_holder_has_gets_a_warning(real_mesh, certmesh):
    make_device(real_mesh["atlas"], "anna-phone", "anna")
    assert "warning" not in certmesh(*CHECK, "--allow", "anna-phone,member:nas").err
    done = certmesh(*CHECK, "--allow", "anna,anna-phone,member:oak", "--json")
    warnings = {one["subject"]: one for one in done.body["problems"]}
    assert {name: one["code"] for name, one in warnings.items()} == {
        "anna": "check.holder_unknown",
        "member:oak": "check.holder_unknown",
    }
    assert "anna-phone" in warnings["anna"]["text"]
    assert (done.status, "/check/caddy/anna,anna-phone," in done.body["configuration"]) == (0, True)


def test_list_can_be_filled_before_the_proxy_asks_for_it(real_mesh, certmesh, monkeypatch):
    atlas = real_mesh["atlas"]
    make_device(atlas, "anna-phone", "anna")
    add_service(real_mesh, "atlas", "photos")
    service = proxy_service.ProxyService("photos", "/srv/photos", exists=True)
    monkeypatch.setattr(proxy_service, "choose", lambda *_, **__: service)
    done = certmesh(*CHECK, "--managed", "--site", "photos.local:8441")
    assert "/check/caddy/site:photos" in done.out
    assert allow(atlas, "anna", "photos").changed


@pytest.mark.parametrize("is_key_holder", [True, False])
def test_site_of_the_user_shows_its_list_on_its_host(
    real_mesh, certmesh, monkeypatch, is_key_holder
):
    def find_own_row(*args):
        return find_row(*args)[0], []

    find_row = admin._find_row
    monkeypatch.setattr(admin, "_find_row", find_own_row)
    if not is_key_holder:
        monkeypatch.setattr(site_list, "fetch_all", lambda _api: SitesView())
    monkeypatch.setenv("CERTMESH_LISTEN_CHECK", "127.0.0.1:7646")
    make_device(real_mesh["atlas"], "anna-phone", "anna")
    add_site(real_mesh, "atlas", "wiki", "anna")
    certmesh("cert", "grant", "db@atlas", "--name", "db.home.arpa")
    assert "admits" in certmesh("cert", "show", "wiki").out
    assert certmesh("cert", "show", "wiki", "--json").body["admitted"] == ["anna"]
    assert certmesh("cert", "show", "db", "--json").body["admitted"] is None


@pytest.mark.parametrize("proxy", ["caddy", "nginx", "traefik"])
@pytest.mark.usefixtures("real_mesh")
def test_site_asks_for_its_list_unless_everyone_is_chosen(certmesh, proxy):
    command = ("trust", "check", "--for", proxy, "--site", "files.local:1")
    plain = certmesh(*command)
    assert f"/check/{proxy}/site:files" in plain.out
    assert plain.out == certmesh(*command, "--managed").out
    assert "--managed is the default" in plain.err
    opened = certmesh(*command, "--allow", "everyone")
    assert (opened.status, f"/check/{proxy}/" in opened.out) == (Exit.OK, False)
    assert certmesh(*command, "--allow", "everyone,phone").status == Exit.USAGE


def test_holder_called_everyone_opens_no_site(certmesh, real_mesh):
    make_device(real_mesh["atlas"], "everyone")
    assert certmesh(*CHECK, "--allow", "everyone").status == Exit.CONFLICT
    assert "/check/caddy/everyone" in certmesh(*CHECK, "--allow", "Everyone").out
