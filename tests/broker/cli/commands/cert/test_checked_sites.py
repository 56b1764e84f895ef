"""Commands that edit `check.sites` lose no other command's change, and restart nothing."""

from unittest.mock import Mock

from broker.cli.commands.cert.services import protected_sites
from broker.cli.node import reload_plan, settings_change
from broker.common.settings.loading import load_settings

PHOTOS = "tcp://photos.lan:443"
BOOKS = "tcp://books.lan:443"
FILMS = "tcp://films.lan:443"


def test_site_that_another_command_has_added_meanwhile_stays(paths, monkeypatch):
    def write(*sites):
        paths.settings.write_text(f"[check]\nsites = {list(sites)}\n")

    def edit_after_other_command(*args, **options):
        write(*load_settings(paths.settings).check.sites, others.pop())
        return edit(*args, **options)

    write()
    others = [FILMS, BOOKS]
    ctx = Mock(settings_file=paths.settings, settings=load_settings(paths.settings))
    ctx.require_settings_file.return_value = paths.settings
    edit = settings_change.edit_settings
    monkeypatch.setattr(settings_change, "edit_settings", edit_after_other_command)
    protected_sites.update(ctx, (), [PHOTOS])
    ctx.settings = load_settings(paths.settings)
    assert ctx.settings.check.sites == (BOOKS, PHOTOS)
    protected_sites.end(ctx, [PHOTOS])
    assert load_settings(paths.settings).check.sites == (BOOKS, FILMS)


def test_no_program_restarts_for_a_change_of_the_sites():
    for service in (*reload_plan.SECTIONS, reload_plan.BROKER):
        assert "check" not in reload_plan.get_settings_sections_for_service(service)
