"""An empty certmesh.toml is restored, so the node does not start with default settings."""

from broker.cli import settings_backup
from broker.cli.settings_backup import back_up_settings, get_settings_backup_path
from broker.common.runtime.paths import Paths
from tests.support.cli.cli_runner import Certmesh


def test_empty_settings_file_is_restored_from_backup(paths: Paths) -> None:
    before = paths.settings.read_bytes()
    back_up_settings(paths.settings)
    assert not settings_backup.restore_if_empty(paths.settings)
    paths.settings.write_bytes(b"")
    assert settings_backup.restore_if_empty(paths.settings)
    assert paths.settings.read_bytes() == before


def test_settings_backup_tracks_changes_but_not_empty_file(paths: Paths) -> None:
    back_up_settings(paths.settings)
    changed = paths.settings.read_bytes() + b"# more\n"
    paths.settings.write_bytes(changed)
    back_up_settings(paths.settings)
    paths.settings.write_bytes(b"")
    back_up_settings(paths.settings)
    assert get_settings_backup_path(paths.settings).read_bytes() == changed
    assert get_settings_backup_path(paths.settings).stat().st_mode & 0o077 == 0


def test_up_command_reports_that_settings_were_restored_from_backup(
    member_home: Paths, certmesh: Certmesh
) -> None:
    broken = member_home.settings.read_text() + "[node.nonsense]\n"
    get_settings_backup_path(member_home.settings).write_text(broken)
    member_home.settings.write_text("")
    result = certmesh("up", "--no-wait")
    assert "restored the settings" in result.err.replace("\n", " ")
    assert "nonsense" in result.err, "the restored settings must be the ones loaded"
