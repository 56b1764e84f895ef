"""Locations of a node's files, which are all under its home directory by default."""

import os
from functools import cached_property
from pathlib import Path

import msgspec

from broker.common import rehearsal
from broker.common.errors import SettingsError
from broker.common.settings import shared
from broker.common.settings.sections import Settings

SOCKET_PATH_BYTES_MAX = 107
"""Longest path of a Unix socket on Linux (sun_path is 108 bytes with its NUL)."""


class Paths(msgspec.Struct, frozen=True, dict=True):
    """The paths of one node. `home` is the directory that contains certmesh.toml.

    Idle processes ask for these every few seconds, and building a path is slow, so each is cached.
    """

    home: Path
    data: Path
    run: Path
    separate_users: bool = False
    """Processes run as different users (`[users]`), so each writes to a separate directory."""

    @cached_property
    def is_rehearsal(self) -> bool:
        """Whether the node is a rehearsal of a restore."""
        return rehearsal.is_marked(self.home)

    @cached_property
    def settings(self) -> Path:
        """The settings file."""
        return self.home / "certmesh.toml"

    @cached_property
    def supervisord(self) -> Path:
        """This node's supervisord configuration."""
        return self.home / "supervisord.conf"

    @cached_property
    def log(self) -> Path:
        """Directory of process logs."""
        return self.home / "log"

    @cached_property
    def ledger(self) -> Path:
        """The SQLite ledger."""
        return self.data / "ledger.db"

    @cached_property
    def kept_backups(self) -> Path:
        """The copies of the CA's backup that this member keeps."""
        return self.data / "kept-backups"

    @cached_property
    def archive(self) -> Path:
        """The archive file for old journal entries."""
        return self.ledger.with_suffix(".archive")

    @cached_property
    def authority(self) -> Path:
        """Directory of the CA's certificates, sealed keys and slots."""
        return self.data / "ca"

    @cached_property
    def certificates(self) -> Path:
        """Directory of `<name>/v0001/...` and the `live` link."""
        return self.data / "certs"

    @cached_property
    def trust(self) -> Path:
        """Directory of `ca.pem` and `crl.pem`, for other software on this machine."""
        return self.data / "trust"

    @cached_property
    def membership(self) -> Path:
        """The `Membership` of this node as JSON."""
        return self.data / "membership.json"

    @cached_property
    def leave_marker(self) -> Path:
        """The file that exists while this host leaves its mesh."""
        return self.data / "leaving.json"

    @cached_property
    def locations(self) -> Path:
        """The addresses at which a key holder has run, and whether it has yielded to a copy."""
        return self.data / "locations.json"

    @cached_property
    def timer(self) -> Path:
        """The file with the seconds between runs. It exists only if the node runs from a timer."""
        return self.data / "timer"

    @cached_property
    def ca_unlock_secret_file(self) -> Path:
        """The file with the secret that unlocks the CA key automatically (the credential slot)."""
        return self.data / "credentials" / "ca-unlock"

    @cached_property
    def holder_key(self) -> Path:
        """The private key file with which this machine proves that it may hold the CA key."""
        return self.data / "credentials" / "key-holder"

    @cached_property
    def shared_settings(self) -> Path:
        """The settings that key holders share, as this node's processes read them."""
        return self.data / shared.FILE_NAME

    @cached_property
    def shared_secrets(self) -> Path:
        """The broker's private copy of the shared settings, with their files and keys."""
        return self.data / "credentials" / "shared-settings"

    @cached_property
    def hook_log_file(self) -> Path:
        """The hook log, one JSON line per run, written by the renewal workers."""
        return (self.data / "hook-runs" if self.separate_users else self.data) / "hook-runs.ndjson"

    @cached_property
    def hook_lock(self) -> Path:
        """Guards the hook records. A settings change locks their directory until workers stop."""
        return self.hook_log_file.with_suffix(".lock")

    @cached_property
    def broker_runtime_dir(self) -> Path:
        """Directory of the broker's sockets and marker files. No other user can write to it."""
        return self.run / "broker" if self.separate_users else self.run

    @cached_property
    def restart_note(self) -> Path:
        """The file that tells a stopping broker that it will be started again."""
        return self.broker_runtime_dir / "restarting"

    @cached_property
    def console_runtime_dir(self) -> Path:
        """Directory of the console's socket."""
        return self.run / "console" if self.separate_users else self.run

    @cached_property
    def lock(self) -> Path:
        """The lock file that allows only one broker per data directory."""
        return self.data / "broker.lock"

    @cached_property
    def requests_socket(self) -> Path:
        """The ROUTER socket for ordinary requests."""
        return self.broker_runtime_dir / "broker.sock"

    @cached_property
    def control_socket(self) -> Path:
        """The ROUTER socket for heartbeats and other short, urgent requests. It is read first."""
        return self.broker_runtime_dir / "control.sock"

    @cached_property
    def events_socket(self) -> Path:
        """The PUB socket for events."""
        return self.broker_runtime_dir / "events.sock"

    @cached_property
    def offline_copy(self) -> Path:
        """What a key holder needs while it cannot use its PostgreSQL database."""
        return self.data / "ledger.offline"

    @cached_property
    def api_socket(self) -> Path:
        """The console's HTTP socket."""
        return self.console_runtime_dir / "api.sock"

    @cached_property
    def supervisor_socket(self) -> Path:
        """Supervisord's XML-RPC socket."""
        return self.run / "supervisor.sock"


def resolve_node_paths(settings_file: Path, settings: Settings) -> Paths:
    """Return the paths of the node that a settings file belongs to.

    Raises:
        SettingsError: The run directory's path is too long for Unix sockets.
    """
    home = Path(os.path.abspath(settings_file)).parent  # noqa: PTH100 (no symlink resolution)
    data = Path(settings.node.data_dir) if settings.node.data_dir else home
    run = Path(settings.node.run_dir) if settings.node.run_dir else home / "run"
    separate_users = settings.users.uses_separate_accounts
    longest = run / ("console/api.sock" if separate_users else "supervisor.sock")
    if len(os.fsencode(longest)) > SOCKET_PATH_BYTES_MAX - len(".12345678"):
        raise SettingsError(
            f"{longest} is too long for a Unix socket ({SOCKET_PATH_BYTES_MAX} bytes)",
            hint='set node.run_dir in certmesh.toml to a short directory, such as "/run/certmesh"',
        )
    return Paths(home=home, data=data, run=run, separate_users=separate_users)
