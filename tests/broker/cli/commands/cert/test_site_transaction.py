"""A change to a site is kept only if the proxy then answers as it should."""

import dataclasses
from ipaddress import ip_address
from pathlib import Path
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from broker.cli.commands.cert.services.sites import planning, publishing, transaction
from broker.common.errors import ConflictError
from broker.common.proxy import kinds, site_records, templates
from broker.common.proxy.nginx_template import NginxTemplate
from broker.common.proxy.site_records import SiteRecord, Trial
from tests.support.services.fake_proxies import SITE, FakeHost
from tests.support.services.running_proxy import NEIGHBOR, RunningProxy

CHECK = "127.0.0.1:7646"
NAMES = ("wiki.local", "docs.local")


@pytest.fixture
def proxy(monkeypatch, tmp_path):
    with RunningProxy(tmp_path) as running:
        FakeHost(monkeypatch, tmp_path).listeners[running.port] = [ip_address("127.0.0.1")]
        monkeypatch.setattr(templates, "HTTPS_PORT", running.port)
        monkeypatch.setitem(kinds.READERS, "nginx", lambda proxy: proxy)
        monkeypatch.setattr(transaction, "PAUSE_MS", 0)
        monkeypatch.setattr(transaction, "ATTEMPTS", 2)
        yield running


def write(proxy, check=""):
    place = proxy.directory
    new = SiteRecord(
        "wiki", "/h", "", "nginx", f"{place}/wiki.conf", str(place), NAMES, "app:80", check=check
    )
    text = NginxTemplate().render(dataclasses.replace(SITE, names=NAMES, check=check))
    change = transaction.Change(site_records.read("wiki") or new, new, Trial(text))
    transaction.run(proxy, [change])
    return replace(new, text=text)


def assert_in_effect(proxy, site):
    assert site_records.read("wiki") == site
    assert site.read_file() == site.text
    assert proxy.loaded == dict.fromkeys(NAMES, site.text)


def test_site_is_written_loaded_and_recorded(proxy):
    assert_in_effect(proxy, write(proxy))
    assert_in_effect(proxy, write(proxy, CHECK))
    assert proxy.reloads == 2


@pytest.mark.parametrize(("step", "reloads"), [("rehearsal", 1), ("reload", 3)])
def test_refused_configuration_leaves_the_old_site(proxy, step, reloads):
    old = write(proxy)
    proxy.objects_at = step
    with pytest.raises(ConflictError, match="unknown directive"):
        write(proxy, CHECK)
    assert_in_effect(proxy, old)
    assert proxy.reloads == reloads


@pytest.mark.parametrize(
    "answers",
    [
        [(200, False), (200, False)],
        [(403, True), (200, False)],
        [(403, False), (403, False)],
        [(500, False), (500, False)],
    ],
)
def test_guarded_site_is_taken_back_unless_the_check_refuses_a_stranger(proxy, answers):
    proxy.answers = dict(zip(NAMES, answers, strict=True))
    with pytest.raises(ConflictError, match="without a certificate"):
        write(proxy, CHECK)
    record = site_records.read("wiki")
    assert (record.is_written, record.read_file(), proxy.loaded) == (False, None, {})


def test_networks_may_refuse_before_the_check_at_some_addresses(proxy):
    proxy.answers = {NAMES[1]: (403, False)}
    assert_in_effect(proxy, write(proxy, CHECK))


def test_site_that_nothing_serves_proves_no_refusal(proxy, monkeypatch, tmp_path):
    site = write(proxy, CHECK)
    FakeHost(monkeypatch, tmp_path)
    with pytest.raises(ConflictError):
        transaction.require_refusal(proxy, site)


def test_change_that_breaks_another_site_is_undone(proxy, monkeypatch):
    old, reload = write(proxy), proxy.reload

    def reload_and_break():
        reload()
        is_guarded = templates.asks_for_list(proxy.loaded[NAMES[0]])
        proxy.answers = {NEIGHBOR: (403, True)} if is_guarded else {}

    monkeypatch.setattr(proxy, "reload", reload_and_break)
    with pytest.raises(ConflictError, match=NEIGHBOR):
        write(proxy, CHECK)
    assert_in_effect(proxy, old)


def test_edited_site_that_admits_everyone_shows_its_difference(proxy):
    site = write(proxy, CHECK)
    Path(site.file).write_text(f"{site.text}# mine")
    proxy.answers = {NAMES[0]: (200, False)}
    ctx = Mock()
    with pytest.raises(ConflictError, match="edited"):
        publishing._require_refusal(ctx, planning.Plan(proxy, site, site, Trial("")))
    ctx.screen.print_note.assert_any_call("+# mine")


def plan_new_sites(proxy, **trial):
    changes = []
    for label in ("a", "b", "c"):
        names = (f"{label}.local",)
        place = str(proxy.directory)
        new = SiteRecord(label, "/h", "", "nginx", f"{place}/{label}.conf", place, names, "app:80")
        text = NginxTemplate().render(dataclasses.replace(SITE, label=label, names=names))
        changes.append(transaction.Change(new, new, Trial(text, **trial)))
    return changes


def test_new_sites_share_one_reload_and_one_import_line(proxy, tmp_path):
    main = tmp_path / "Caddyfile"
    main.write_text("mine")
    transaction.run(proxy, plan_new_sites(proxy, caddyfile=str(main), import_line="\nimport x\n"))
    assert (main.read_text(), proxy.reloads, len(proxy.loaded)) == ("mine\nimport x\n", 1, 3)


def test_trials_of_a_killed_command_are_undone_with_one_reload(proxy, monkeypatch):
    monkeypatch.setattr(transaction.process, "find", lambda *_: proxy)
    for _, new, trial in plan_new_sites(proxy):
        site_records.save(replace(new, trial=trial))
        Path(new.file).write_text(trial.text)
    assert len(transaction.undo_interrupted()) == 3
    assert (proxy.reloads, proxy.loaded) == (1, {})
    assert not any(record.is_written for record in site_records.list_all())
