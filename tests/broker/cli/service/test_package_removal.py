"""What the package's removal script tells the user."""

import subprocess
from pathlib import Path

import pytest

from broker.cli.service import removal
from broker.common.host.service_files import SERVICES_DIR

PRERM = Path(__file__).parents[4] / "contrib/debian/prerm"


@pytest.mark.parametrize(
    ("check", "files", "expected"),
    [
        ("", ["membership.json"], []),
        ("127.0.0.1:7450", ["membership.json"], ["refuses every request"]),
        ("127.0.0.1:7450", [], []),  # it has left
        ("", ["membership.json", "ca/keys.sealed"], ["a purge deletes the key"]),
        ("", ["membership.json", f"certs/{SERVICES_DIR}/web.json"], ["renewal of web"]),
    ],
)
def test_removal_warns_of_what_it_breaks(tmp_path, monkeypatch, capsys, check, files, expected):
    (tmp_path / "certmesh.toml").write_text(f'[listen]\ncheck = "{check}"\n')
    for name in files:
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text('{"label": "web"}')
    monkeypatch.setattr(removal, "SYSTEM_HOME", tmp_path)
    monkeypatch.setattr(removal, "NOTES", tmp_path / "notes")
    removal.main()
    lines = capsys.readouterr().err.splitlines()
    assert all(text in line for text, line in zip(expected, lines, strict=True))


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


@pytest.mark.parametrize("is_outside", [True, False])
def test_purge_names_a_backup_directory_that_stays(tmp_path, monkeypatch, is_outside):
    directory = "/mnt/usb" if is_outside else f"{tmp_path}/mine"
    (tmp_path / "certmesh.toml").write_text(f'[backup]\ndirectory = "{directory}"\n')
    monkeypatch.setattr(removal, "SYSTEM_HOME", tmp_path)
    monkeypatch.setattr(removal, "NOTES", tmp_path / "notes")
    removal.main()
    assert (directory in (tmp_path / "notes/keys").read_text()) == is_outside
