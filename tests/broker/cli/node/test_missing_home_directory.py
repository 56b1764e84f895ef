"""Running as a UID with no account and no HOME, as in a container."""

import pwd

import pytest
from click.testing import CliRunner

from broker.cli.root_command import root
from broker.common.runtime.exit_codes import Exit


@pytest.mark.parametrize("command", ["status", "doctor", "up"])
def test_user_without_home_directory_gets_hint_to_set_certmesh_home(
    monkeypatch: pytest.MonkeyPatch, command: str
) -> None:

    def raise_unknown_uid(uid: int) -> None:
        raise KeyError(uid)

    monkeypatch.delenv("HOME", raising=False)
    monkeypatch.delenv("XDG_STATE_HOME", raising=False)
    monkeypatch.setattr(pwd, "getpwuid", raise_unknown_uid)
    monkeypatch.setattr("os.geteuid", lambda: 4242)
    result = CliRunner().invoke(root, [command])
    assert result.exit_code == Exit.SETTINGS
    assert "uid 4242" in result.stderr
    assert "CERTMESH_HOME=DIR" in result.stderr
