"""What the CLI allows on a rehearsal, and what it removes after one."""

import click
import pytest

from broker.cli.context import CLIContext
from broker.cli.node import rehearsal
from broker.cli.root_command import root
from broker.common.rehearsal import FILE_NAME
from broker.common.settings.loading import load_settings

OWN_SETTINGS = '[listen]\nhttp = "[::]:8080"\n[broker]\ndatabase = "postgresql://db/certmesh"\n'


def test_every_allowed_command_exists():
    for words in rehearsal.COMMANDS:
        command = root
        for word in words.split():
            command = command.get_command(click.Context(command), word)
        assert command is not None, words


def test_file_and_environment_turn_nothing_on(tmp_path):
    file, environment = tmp_path / "certmesh.toml", {"CERTMESH_LISTEN_ACME": "[::]:7646"}
    file.write_text(OWN_SETTINGS)
    assert load_settings(file, environment).listen.acme
    (tmp_path / FILE_NAME).touch()
    settings = load_settings(file, environment)
    listen = settings.listen
    assert not any((listen.acme, listen.http, listen.mesh, settings.broker.database))


@pytest.mark.parametrize(("text", "is_kept"), [(rehearsal.SETTINGS, False), (OWN_SETTINGS, True)])
def test_interrupted_rehearsal_leaves_only_the_users_settings(tmp_path, text, is_kept):
    (tmp_path / "certmesh.toml").write_text(text)
    (tmp_path / FILE_NAME).touch()
    rehearsal.remove_leftovers(CLIContext(home_option=str(tmp_path)))
    assert not (tmp_path / FILE_NAME).exists()
    assert (tmp_path / "certmesh.toml").exists() == is_kept
