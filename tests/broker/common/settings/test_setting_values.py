"""`config set`, `--setting` and the environment read values alike, and respect links and mounts."""

import os
import subprocess
import sys
from operator import attrgetter
from pathlib import Path

import pytest

from broker.cli.node.home import parse_setting_options
from broker.cli.settings_backup import load_valid_part_of_settings
from broker.cli.settings_storage import write_settings_file
from broker.common.errors import SettingsError
from broker.common.settings.advertised_addresses import choose_advertised_addresses
from broker.common.settings.loading import load_settings, parse_settings

TWO = ("10.77.0.11", "nas.lan")
OLD, NEW = b'[log]\nlevel = "warning"\n', b'log.level = "debug"\n'
needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="needs root")


@pytest.fixture
def file(tmp_path: Path) -> Path:
    (tmp_path / "certmesh.toml").write_bytes(OLD)
    return tmp_path / "certmesh.toml"


def get_variable(name: str) -> str:
    return f"CERTMESH_{name.replace('.', '_').upper()}"


@pytest.mark.parametrize(
    ("name", "text", "expected"),
    [
        ("node.addresses", "[10.77.0.11]", TWO[:1]),
        ("node.addresses", "10.77.0.11", TWO[:1]),
        ("node.addresses", "10.77.0.11 nas.lan", TWO),
        ("node.addresses", "[10.77.0.11, nas.lan]", TWO),
        ("node.addresses", '"10.77.0.11", "nas.lan"', TWO),
        ("node.addresses", '\'["10.77.0.11", "nas.lan"]\'\r', TWO),
        ("node.addresses", '"["10.77.0.11","nas.lan"]"', TWO),
        ("node.addresses", "[fd00::1]", ("fd00::1",)),
        ("node.addresses", "", ()),
        ("discovery.peers", "[fd00::1]:9,10.0.0.1", ("[fd00::1]:9", "10.0.0.1:7643")),
        ("discovery.peers", "[fd00::1]:9,[fd00::2]", ("[fd00::1]:9", "[fd00::2]:7643")),
        ("node.addresses", "[fd00::1],[fd00::2]", ("fd00::1", "fd00::2")),
        ("discovery.mdns", "false # no multicast here", False),
        ("discovery.mdns", "off", False),
        ("discovery.mdns", '"False"', False),
        ("policy.wildcards", "YES", True),
        ("log.level", "DEBUG", "debug"),
        ("backup.keep", "'07'", 7),
        ("backup.directory", "2024", "2024"),
        ("backup.every", "1h30m", 5_400_000),
        ("backup.every", "2 Days", 172_800_000),
        ("renewal.jitter", ".5", 0.5),
    ],
)
def test_typed_value_is_read_alike_from_option_and_environment(
    file: Path, name: str, text: str, expected: object
) -> None:
    (((section, key), value),) = parse_setting_options((f"{name}={text}",)).items()
    assert attrgetter(name)(parse_settings({section: {key: value}}, "")) == expected
    assert attrgetter(name)(load_settings(file, {get_variable(name): text})) == expected


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("node.addresses", "10.77.0.11/24"),
        ("node.addresses", "10.77.0.11:7643"),
        ("node.addresses", "10.77.0.256"),
        ("node.addresses", '["10.77.0.11 10.77.0.12"]'),
        ("discovery.peers", "10.0.0.1:99999"),
        ("discovery.interfaces", "eth0"),
        ("backup.every", "3M"),
        ("backup.every", "30"),
        ("backup.keep", "1,000"),
        ("backup.keep", "3\nother = 4"),
        ("backup.keep", "0"),
        ("notify.ntfy", "http://10.0.0.9/x"),
    ],
)
def test_bad_variable_is_named_and_does_not_hide_the_valid_settings(
    file: Path, name: str, text: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("CERTMESH_ACME_MODE", "open")
    monkeypatch.setenv(get_variable(name), text)
    with pytest.raises(SettingsError, match=get_variable(name)) as caught:
        load_settings(file)
    assert str(file) not in caught.value.detail
    usable = load_valid_part_of_settings(file)
    assert (usable.log.level, usable.acme.mode) == ("warning", "open")


def test_error_in_the_file_is_not_blamed_on_a_variable(file: Path) -> None:
    file.write_text("[backup]\nkeep = 0\n")
    with pytest.raises(SettingsError, match=r"certmesh\.toml"):
        load_settings(file, {"CERTMESH_BACKUP_EVERY": "1h"})


def test_stored_malformed_address_loads_but_is_not_advertised(file: Path) -> None:
    file.write_text('[node]\naddresses = ["[10.77.0.11]"]\n')
    configured = load_settings(file).node.addresses
    assert choose_advertised_addresses(configured, ["[::]:7643"], ["10.0.0.2"]) == ("10.0.0.2",)


@pytest.mark.parametrize("link", [Path.symlink_to, Path.hardlink_to])
def test_linked_file_stays_linked_and_keeps_its_mode(file: Path, link) -> None:
    file.chmod(0o664)
    link(name := file.with_name("link.toml"), file)
    for content in (NEW, OLD * 2):
        write_settings_file(name, content)
        assert (file.read_bytes(), name.samefile(file)) == (content, True)
    assert file.stat().st_mode & 0o777 == 0o664


@needs_root
def test_link_of_another_user_is_followed_only_to_that_users_file(file: Path) -> None:
    (link := file.with_name("link.toml")).symlink_to(file)
    os.lchown(link, 4242, 4242)
    with pytest.raises(SettingsError, match="another user"):
        write_settings_file(link, NEW)
    os.chown(file, 4242, 4242)
    write_settings_file(link, NEW)
    assert (file.read_bytes(), file.stat().st_uid) == (NEW, 4242)


@needs_root
@pytest.mark.long
@pytest.mark.parametrize("access", ["rw", "ro"])
def test_config_set_writes_through_a_bind_mount(file: Path, home: Path, access: str) -> None:
    (home / "certmesh.toml").touch()
    script = (
        f'mount --bind -o {access} "$1" "$2/certmesh.toml" && '
        '"$0" --home "$2" config set log.level debug'
    )
    certmesh = Path(sys.executable).with_name("certmesh")
    result = subprocess.run(
        ["unshare", "--mount", "sh", "-c", script, certmesh, file, home],
        capture_output=True,
        text=True,
        check=False,
    )
    if access == "rw":
        assert (result.returncode, load_settings(file).log.level) == (0, "debug"), result.stderr
    else:
        assert ("mount it read-write" in result.stderr, file.read_bytes()) == (True, OLD)
