"""File ownership under the `[users]` settings, including invalid settings and symlink attacks."""

import os
import pwd
import stat
import tempfile
from pathlib import Path
from typing import Any

import msgspec
import pytest

from broker.cli.node.file_ownership import apply_file_ownership
from broker.cli.node.supervisord_conf import render_supervisord_conf
from broker.common.errors import SettingsError
from broker.common.runtime.paths import Paths, resolve_node_paths
from broker.common.settings.loading import parse_settings
from broker.common.settings.sections import Settings
from broker.wire.node import Membership
from broker.wire.reasons import Reason
from tests.support.errors import has_reason
from tests.support.sample_messages import make_sample_message

BROKER, GATEWAY, WORKERS = "_apt", "nobody", "sync"


def _accounts_share_group() -> bool:
    try:
        groups = {pwd.getpwnam(name).pw_gid for name in (BROKER, GATEWAY, WORKERS)}
    except KeyError:
        return False
    return len(groups) == 1


AS_ROOT = pytest.mark.skipif(
    os.geteuid() != 0 or not _accounts_share_group(),
    reason="requires root and accounts that share a group",
)
USERS = {"broker": BROKER, "gateway": GATEWAY, "workers": WORKERS}


def create_node_directories(
    home: Path, users: dict[str, str], **sections: Any
) -> tuple[Paths, Settings]:
    """Create a node layout whose data directory is separate from its home."""
    raw = {"node": {"data_dir": str(home / "data")}, "users": users, **sections}
    settings = parse_settings(raw, "owners")
    paths = resolve_node_paths(home / "certmesh.toml", settings)
    paths.settings.write_text("")
    for directory in ("data/ca", "data/certs/atlas/v0001", "log"):
        (home / directory).mkdir(parents=True)
    for name in ("data/ledger.db", "data/ca/keys.sealed", "data/certs/atlas/v0001/key.pem"):
        (home / name).write_text("secret")
        (home / name).chmod(0o600)
    return paths, settings


def apply_ownership(paths: Paths, settings: Settings) -> None:
    """Apply file ownership, ignoring the final check that those users can run certmesh."""
    try:
        apply_file_ownership(paths, settings)
    except SettingsError as error:
        if "cannot run certmesh" not in error.detail:
            raise


def _read_file_owner_and_mode(path: Path) -> tuple[str, int]:
    found = path.lstat()
    return pwd.getpwuid(found.st_uid).pw_name, stat.S_IMODE(found.st_mode)


def test_ownership_is_unchanged_without_users_settings(home: Path) -> None:
    paths, settings = create_node_directories(home, {})
    before = {path: _read_file_owner_and_mode(path) for path in home.rglob("*")}
    apply_file_ownership(paths, settings)
    assert {path: _read_file_owner_and_mode(path) for path in home.rglob("*")} == before
    assert paths.broker_runtime_dir == paths.run == paths.console_runtime_dir
    assert "user=" not in render_supervisord_conf(settings)


@pytest.mark.long
@AS_ROOT
def test_only_broker_user_can_read_ledger_and_ca_keys(home: Path) -> None:
    """The shared group can read certificates, settings and membership."""
    paths, settings = create_node_directories(home, USERS)
    apply_ownership(paths, settings)
    assert _read_file_owner_and_mode(paths.ledger) == (BROKER, 0o600)
    assert _read_file_owner_and_mode(paths.authority / "keys.sealed") == (BROKER, 0o600)
    assert _read_file_owner_and_mode(paths.data) == (BROKER, 0o2710)
    assert _read_file_owner_and_mode(paths.broker_runtime_dir) == (BROKER, 0o3750)
    assert _read_file_owner_and_mode(paths.home) == ("root", 0o2750)
    assert _read_file_owner_and_mode(paths.settings) == ("root", 0o640)
    assert _read_file_owner_and_mode(paths.certificates) == (BROKER, 0o3750)
    assert _read_file_owner_and_mode(paths.certificates / "atlas" / "v0001") == ("root", 0o3750)
    assert _read_file_owner_and_mode(paths.certificates / "atlas" / "v0001" / "key.pem") == (
        "root",
        0o640,
    )


@pytest.mark.long
@AS_ROOT
@pytest.mark.parametrize("host", ["cedar", "../cedar", "."])
def test_certificate_directory_is_created_for_renewal_user(home: Path, host: str) -> None:
    """The host's certificate directory is created in advance, since the renewal user cannot do so.

    If the host name is a path, no directory is created for it.
    """
    paths, settings = create_node_directories(home, {**USERS, "renewal": WORKERS})
    membership = msgspec.structs.replace(make_sample_message(Membership), host=host)
    paths.membership.write_bytes(msgspec.json.encode(membership))
    apply_ownership(paths, settings)
    found = {path.name for path in paths.certificates.iterdir()} - {"_services"}
    assert found == ({"atlas", "cedar"} if host == "cedar" else {"atlas"})
    assert (paths.certificates / "_services").is_dir()
    assert not (paths.data / "cedar").exists()
    if host == "cedar":
        assert _read_file_owner_and_mode(paths.certificates / "cedar") == (WORKERS, 0o3750)


@pytest.mark.long
@AS_ROOT
def test_apply_file_ownership_is_idempotent(home: Path) -> None:
    paths, settings = create_node_directories(home, USERS)
    apply_ownership(paths, settings)
    before = {path: _read_file_owner_and_mode(path) for path in home.rglob("*")}
    apply_ownership(paths, settings)
    assert {path: _read_file_owner_and_mode(path) for path in home.rglob("*")} == before


@pytest.mark.long
@AS_ROOT
def test_ownership_change_does_not_follow_symlinks_or_hard_links(home: Path) -> None:
    """A compromised broker could leave links to root's files."""
    paths, settings = create_node_directories(home, USERS)
    # A hard link must be on the same file system.
    with tempfile.NamedTemporaryFile(dir=home.parent) as roots:
        target = Path(roots.name)
        (paths.data / "ca" / "soft").symlink_to(target)
        (paths.certificates / "atlas" / "soft").symlink_to(target)
        os.link(target, paths.data / "hard")
        apply_ownership(paths, settings)
        assert _read_file_owner_and_mode(target) == ("root", 0o600)


@AS_ROOT
@pytest.mark.parametrize("directory", ["run", "data/certs", "data/trust", "run/broker"])
def test_symlink_in_place_of_directory_is_rejected(home: Path, directory: str) -> None:
    """Following the symlink would give its target the new owner and mode."""
    paths, settings = create_node_directories(home, USERS)
    (home / "elsewhere").mkdir(mode=0o700)
    link = home / directory
    if link.is_dir():
        (home / "data/certs/atlas/v0001/key.pem").unlink()
        for inner in ("atlas/v0001", "atlas", ""):
            (link / inner).rmdir()
    link.parent.mkdir(exist_ok=True)
    link.symlink_to(home / "elsewhere")
    with pytest.raises(SettingsError, check=has_reason(Reason.FILE_OWNER_UNCHANGED)) as raised:
        apply_file_ownership(paths, settings)
    assert "elsewhere" in raised.value.detail or str(link) in raised.value.detail
    assert _read_file_owner_and_mode(home / "elsewhere") == ("root", 0o700)


@AS_ROOT
def test_symlinked_certs_directory_cannot_redirect_chown_to_system_directory(home: Path) -> None:
    """A compromised broker could link `certs` to / and name its host `usr`."""
    paths, settings = create_node_directories(home, USERS)
    membership = msgspec.structs.replace(make_sample_message(Membership), host="usr")
    paths.membership.write_bytes(msgspec.json.encode(membership))
    (home / "elsewhere" / "usr").mkdir(parents=True)
    (home / "elsewhere" / "usr").chmod(0o755)
    paths.certificates.rename(home / "data" / "before")
    paths.certificates.symlink_to(home / "elsewhere")
    with pytest.raises(SettingsError, check=has_reason(Reason.FILE_OWNER_UNCHANGED)):
        apply_file_ownership(paths, settings)
    assert _read_file_owner_and_mode(home / "elsewhere" / "usr") == ("root", 0o755)


@pytest.mark.long
@AS_ROOT
@pytest.mark.parametrize("other", ["", "photo.jpg"])
def test_backup_directory_is_chowned_to_broker_user_only_if_it_holds_only_backups(
    home: Path, tmp_path: Path, other: str
) -> None:
    """A directory shared with other files keeps its owner."""
    share = tmp_path / "share"
    share.mkdir(mode=0o755)
    share.chmod(0o755)
    for name in filter(None, ("atlas.cmbackup", other)):
        (share / name).write_text("")
        (share / name).chmod(0o644)
    apply_ownership(*create_node_directories(home, USERS, backup={"directory": str(share)}))
    owner, mode = ("root", 0o755) if other else (BROKER, 0o700)
    assert _read_file_owner_and_mode(share) == (owner, mode)
    assert {_read_file_owner_and_mode(path) for path in share.iterdir()} == {(owner, 0o644)}


@AS_ROOT
@pytest.mark.parametrize(
    ("sections", "why"),
    [
        ({"users": {"broker": "no-such-account"}}, "no-such-account does not exist"),
        ({"users": {"broker": BROKER, "gateway": "daemon"}}, "same primary group"),
        ({"node": {}}, "separate data directory"),
        ({"listen": {"mesh": "127.0.0.1:1"}}, "cannot listen on port 1"),
        ({"pool": {"remote_renewal": 1}}, "remote_renewal"),
    ],
)
def test_invalid_users_settings_are_rejected_before_any_change(
    home: Path, sections: Any, why: str
) -> None:
    if why.endswith("port 1") and _lowest_unprivileged_port() <= 1:
        pytest.skip("all ports are unprivileged on this machine")
    paths, settings = create_node_directories(home, **{"users": USERS, **sections})
    before = {path: _read_file_owner_and_mode(path) for path in home.rglob("*")}
    with pytest.raises(SettingsError, match=why) as raised:
        apply_file_ownership(paths, settings)
    assert raised.value.hint
    assert {path: _read_file_owner_and_mode(path) for path in home.rglob("*")} == before


def _lowest_unprivileged_port() -> int:
    return int(Path("/proc/sys/net/ipv4/ip_unprivileged_port_start").read_text())


def test_supervisord_conf_sets_user_for_each_program() -> None:
    """Each program runs as its configured user, and gets its own HOME if it has such a user.

    The watchdog keeps supervisord's user so that it can reach supervisord's socket.
    """
    table = render_supervisord_conf(parse_settings({"users": USERS, "notify": {}}, "table"))
    users = {}
    for section in table.split("\n["):
        name = section.partition("]")[0].rpartition(":")[2]
        lines = dict(line.partition("=")[::2] for line in section.splitlines() if "=" in line)
        users[name] = lines.get("user", "")
        assert ("HOME" in lines.get("environment", "")) == bool(users[name])
    assert users["broker"] == BROKER
    assert users["gateway"] == GATEWAY
    assert users["watchdog"] == users["renewal"] == users["console"] == ""
    assert users["heartbeat"] == users["roster-sync"] == users["approval"] == WORKERS
