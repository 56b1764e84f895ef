"""What the package's removal script tells the user."""

import subprocess
from pathlib import Path

import pytest

from broker.cli.service import removal

PRERM = Path(__file__).parents[3] / "contrib/debian/prerm"


@pytest.mark.parametrize(("check", "is_warned"), [("127.0.0.1:7450", True), ("", False)])
def test_removal_warns_only_if_a_proxy_may_ask_this_hosts_check(
    tmp_path, monkeypatch, capsys, check, is_warned
):
    (tmp_path / "certmesh.toml").write_text(f'[listen]\ncheck = "{check}"\n')
    monkeypatch.setattr(removal, "SYSTEM_HOME", tmp_path)
    monkeypatch.setattr(removal, "NOTES", tmp_path / "notes")
    removal.main()
    assert ("refuses every request" in capsys.readouterr().err) == is_warned


def run_prerm(root: Path, *arguments: str) -> str:
    """Run the script with its paths under `root` and stubs for programs. Return its warnings."""
    script = PRERM.read_text()
    for prefix in ("/usr/lib/certmesh", "/var/lib", "/etc"):
        script = script.replace(f" {prefix}/", f" {root}{prefix}/")
    programs = root / "usr/lib/certmesh/bin"
    programs.mkdir(parents=True)
    for name in ("python3", "certmesh", "systemctl", "dpkg", "grep"):
        (programs / name).write_text(f'#!/bin/sh\necho "{name} $*" >&2\nexit 1\n')
        (programs / name).chmod(0o755)
    command = ("/bin/sh", "-c", script, "prerm", *arguments)
    environment = {"PATH": str(programs)}
    return subprocess.run(
        command, env=environment, capture_output=True, text=True, check=True
    ).stderr


@pytest.mark.parametrize("arguments", [("remove",), ("upgrade", "1.0.0")])
def test_script_shows_the_modules_warnings_only_at_a_removal(tmp_path, arguments):
    is_shown = f"python3 -I -m {removal.__name__}" in run_prerm(tmp_path, *arguments)
    assert is_shown == (arguments == ("remove",))


@pytest.mark.parametrize(("file", "is_warned"), [("user_ca.pub", True), ("other", False)])
def test_script_warns_only_if_ssh_logins_end(tmp_path, file, is_warned):
    (tmp_path / "etc/ssh/certmesh").mkdir(parents=True)
    (tmp_path / "etc/ssh/certmesh" / file).touch()
    assert ("logins end" in run_prerm(tmp_path, "remove")) == is_warned
