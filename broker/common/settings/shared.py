"""The settings that are stored once for the mesh and apply to every key holder.

They are grouped into features, each of which is shared and replaced as a whole. The broker copies
them from the journal to `FILE_NAME` in the data directory, and `loading` puts that file between the
defaults and certmesh.toml. A node's own setting therefore always wins.

Two kinds of values differ from their form in certmesh.toml. A listener is shared as `:PORT`,
because each node binds its own address. A file is shared by content, which only the broker keeps,
and its setting reads `shared:KEY`.
"""

from collections.abc import Mapping
from operator import attrgetter
from pathlib import Path
from typing import Any

import msgspec

from broker.common.settings.advertised_addresses import join_host_port, split_host_and_port
from broker.common.settings.notify_targets import OPTION_KEYS
from broker.common.settings.sections import ListenSettings, Settings
from broker.wire.ids import Service

FILE_NAME = "shared-settings.json"
FILE_PREFIX = "shared:"

Values = dict[str, Any]
"""Values by `section.key`, as TOML represents them."""


class SharedFeature(msgspec.Struct, frozen=True):
    """Settings that are shared together.

    Attributes:
        title: What users call it.
        keys: Its settings. The first one turns it on, and may be a listener.
        programs: The workers that restart when it changes. The first one provides it.
        is_secret: Whether its values are encrypted in the journal.
        uses_ca_name: Whether clients connect to it by the DNS name that all key holders share.
    """

    name: str
    title: str
    keys: tuple[str, ...]
    programs: tuple[Service, ...] = ()
    is_secret: bool = False
    uses_ca_name: bool = False

    @property
    def listener(self) -> str:
        """The key of its listener, or "" if it has none."""
        return self.keys[0] if self.keys[0].startswith("listen.") else ""

    @property
    def is_target(self) -> bool:
        """Whether it is a notification target."""
        return self.name in OPTION_KEYS

    @property
    def sections(self) -> frozenset[str]:
        """The names under which a process records checksums of these settings."""
        return frozenset(k if k == self.listener else k.partition(".")[0] for k in self.keys)

    def is_on(self, settings: Settings) -> bool:
        if self.name == "backup":
            return settings.backup.every.ms > 0
        if self.name == "no-alerts":
            return False  # it provides nothing that a failover could lose
        if self.name == "notify":
            return bool(settings.notify.configured_target_names)
        return bool(get_value(settings, self.keys[0]))


def _describe_target(kind: str) -> SharedFeature:
    keys = tuple(f"notify.{key}" for key in (kind, *OPTION_KEYS[kind].values()))
    return SharedFeature(kind, f"{kind} alerts", keys, (Service.NOTIFY,), is_secret=True)


_ACME_KEYS = ("listen.acme", "acme.mode", "acme.url", "acme.resolvers")
_NOTIFY_KEYS = ("notify.on", "notify.timeout", "notify.allow_http", "notify.ca_file")

FEATURES: Mapping[str, SharedFeature] = {
    feature.name: feature
    for feature in (
        SharedFeature(
            "acme", "ACME", _ACME_KEYS, (Service.ACME, Service.VALIDATOR), uses_ca_name=True
        ),
        SharedFeature(
            "dashboard",
            "the dashboard",
            ("listen.dashboard_https",),
            (Service.CONSOLE,),
            uses_ca_name=True,
        ),
        SharedFeature(
            "trust-page",
            "the trust page",
            ("listen.http", "ocsp.enabled"),
            (Service.GATEWAY,),
        ),
        SharedFeature("backup", "scheduled backups", ("backup.every", "backup.keep")),
        SharedFeature(
            "notify", "the alert options", _NOTIFY_KEYS, (Service.NOTIFY,), is_secret=True
        ),
        # Not a key of "notify": that is secret, so a locked CA could not change it.
        SharedFeature("no-alerts", "the alert reminder", ("notify.declined",), (Service.NOTIFY,)),
        *map(_describe_target, OPTION_KEYS),
    )
}
"""By name. Names are stored in the journal, so they must not change."""

KEYS = tuple(key for feature in FEATURES.values() for key in feature.keys)
LISTENERS = tuple(feature.listener for feature in FEATURES.values() if feature.listener)


def get_value(settings: Settings, key: str) -> Any:
    return attrgetter(key)(settings)


def names_file(key: str) -> bool:
    """Return whether a setting names a file, whose content is shared in its place."""
    return key.endswith("_file")


def read_file(data_dir: Path) -> dict[str, Values]:
    """Return the shared values by feature. The broker rewrites a missing or damaged file."""
    try:
        return msgspec.json.decode((data_dir / FILE_NAME).read_bytes(), type=dict[str, Values])
    except OSError, ValueError, msgspec.MsgspecError:
        return {}


def find_own_values(raw: Mapping[str, Any]) -> Values:
    """Return the values that valid parsed TOML sets for keys that can be shared."""
    parts = ((key, *key.split(".")) for key in KEYS)
    return {key: raw[section][name] for key, section, name in parts if name in raw.get(section, {})}


def build_listen_address(listen: ListenSettings, port: int) -> str:
    """Return where a node binds a shared listener: on the address of its enrollment port."""
    return join_host_port(split_host_and_port(listen.enroll or listen.mesh)[0] or "::", port)


def merge(
    raw: Mapping[str, Any], listen: ListenSettings, feature: SharedFeature, values: Values
) -> dict[str, Any]:
    """Return parsed TOML with a feature's shared values added where it has none of its own.

    Raises:
        ValueError: Another listener of this node has the shared port.
    """
    own = find_own_values(raw)
    merged = dict(raw)
    if feature.is_target and feature.keys[0] in own:
        return merged  # never send the shared secret to this node's own target
    for key in feature.keys:
        if key in own or key not in values:
            continue
        value = values[key]
        if key == feature.listener:
            value = _choose_address(listen, split_host_and_port(str(value))[1])
        section, name = key.split(".")
        merged[section] = {**merged.get(section, {}), name: value}
    return merged


def _choose_address(listen: ListenSettings, port: int) -> str:
    # The gateway binds with SO_REUSEPORT, so the kernel would not report this conflict.
    for name, address in msgspec.structs.asdict(listen).items():
        if isinstance(address, str) and split_host_and_port(address)[1] == port:
            raise ValueError(f"listen.{name} already uses port {port}")
    return build_listen_address(listen, port)


def copy_values(source: Settings, target: Settings) -> Settings:
    """Return `target` with the values that `source` has for all keys that can be shared."""
    changes: dict[str, Values] = {}
    for key in KEYS:
        section, name = key.split(".")
        changes.setdefault(section, {})[name] = get_value(source, key)
    sections = {
        section: msgspec.structs.replace(getattr(target, section), **values)
        for section, values in changes.items()
    }
    return msgspec.structs.replace(target, **sections)
