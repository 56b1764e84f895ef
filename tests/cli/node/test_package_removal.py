"""What the package's removal script tells the user."""

import pytest

from broker.cli.service import removal


@pytest.mark.parametrize(("check", "is_warned"), [("127.0.0.1:7450", True), ("", False)])
def test_removal_warns_only_if_a_proxy_may_ask_this_hosts_check(
    tmp_path, monkeypatch, capsys, check, is_warned
):
    (tmp_path / "certmesh.toml").write_text(f'[listen]\ncheck = "{check}"\n')
    monkeypatch.setattr(removal, "SYSTEM_HOME", tmp_path)
    monkeypatch.setattr(removal, "NOTES", tmp_path / "notes")
    removal.main()
    assert ("refuses every request" in capsys.readouterr().err) == is_warned
