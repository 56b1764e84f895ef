"""Preloads the modules of a node's programs, and detects when they change on disk."""

import hashlib
import importlib
import os
import ssl
import sys
import warnings
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path

import msgspec

from broker.common.errors import SettingsError
from broker.common.runtime.paths import Paths, resolve_node_paths
from broker.common.settings.loading import (
    apply_environment_overrides,
    load_settings,
    parse_settings,
)
from broker.common.settings.sections import Settings

PROGRAMS = (
    "broker",
    "workers.acme",
    "workers.announcer",
    "workers.approval",
    "workers.console",
    "workers.failover",
    "workers.gateway",
    "workers.heartbeat",
    "workers.notify",
    "workers.remote_renewal",
    "workers.renewal",
    "workers.roster_sync",
    "workers.validator",
    "workers.watchdog",
)
LAZY_MODULES = (
    "workers.failover.mdns",
    "workers.renewal.job",
    "workers.shared.peers.session",
)
"""Modules that workers import lazily. An import after the fork would copy many shared pages."""

EMPTY_TRUST_ENV = {"SSL_CERT_FILE": "/dev/null", "SSL_CERT_DIR": "/dev/null"}
"""Keeps aiohttp from loading the system trust store on import. It verifies no server for us."""


class PreloadedPrograms(msgspec.Struct, frozen=True):
    """The preloaded programs, and the files that they were imported from.

    Attributes:
        programs: The programs' module names.
        files: The paths, joined into one string. Reading a thousand separate objects would update
            their reference counts and make a child copy those pages.
        fingerprint: A hash that changes when any of the files changes.
    """

    programs: frozenset[str]
    files: str
    fingerprint: str

    @classmethod
    def load(cls, config: str = "") -> PreloadedPrograms:
        """Import the programs named in a supervisord configuration, or all if it is empty.

        Nothing is preloaded if PYTHONPATH is set, because it may shadow modules or hook interpreter
        startup. Nothing is preloaded after an import error either. The programs then start
        normally, and the broken one logs the error.
        """
        if os.environ.get("PYTHONPATH"):
            return cls.from_files(frozenset(), ())
        programs = [name for name in PROGRAMS if not config or _is_in_use(name, config)]
        try:
            with _set_environment_temporarily(EMPTY_TRUST_ENV), _without_charset_detection():
                for name in (*(f"{program}.__main__" for program in programs), *LAZY_MODULES):
                    importlib.import_module(name)
        except ImportError:
            return cls.from_files(frozenset(), ())
        parse_settings(apply_environment_overrides({}, {}), "")  # fill the per-type caches
        ssl.cert_time_to_seconds("Jan  1 00:00:00 2000 GMT")  # the first call imports its parser
        paths = (getattr(module, "__file__", None) for module in tuple(sys.modules.values()))
        files = {file for file in paths if file} | list_loaded_shared_libraries()
        return cls.from_files(frozenset(programs), files)

    @classmethod
    def from_files(cls, programs: frozenset[str], files: Iterable[str]) -> PreloadedPrograms:
        """Record that these programs were imported from the current state of these files."""
        text = "\0".join(sorted(files))
        return cls(programs, text, _hash_file_metadata(text))

    def is_current(self) -> bool:
        """Return whether the files on disk are unchanged since they were preloaded.

        After an upgrade, preloaded and lazily imported modules would come from different releases.
        A fork would also keep an outdated system library, such as libssl.
        """
        return bool(self.fingerprint) and _hash_file_metadata(self.files) == self.fingerprint


def _is_in_use(program: str, config: str) -> bool:
    """Return whether the configuration starts a program. Others would cost memory on every node."""
    sections = (section for section in config.split("\n[") if f"-m {program} " in section)
    # Guest probes start the validator on many nodes, and it is small.
    return any("autostart=false" not in s or program == "workers.validator" for s in sections)


def list_loaded_shared_libraries() -> set[str]:
    """Return the paths of this process's executable mappings."""
    lines = os.fsdecode(Path("/proc/self/maps").read_bytes()).splitlines()
    mappings = (line.split(maxsplit=5) for line in lines)
    paths = {fields[-1] for fields in mappings if "x" in fields[1] and fields[-1].startswith("/")}
    return {path for path in paths if not path.endswith(" (deleted)")}  # such as libffi's memfd


def read_config_file_named_in_argv(argv: Sequence[str]) -> str:
    """Read the configuration file given by `-c`, so that only its programs are preloaded."""
    try:
        return Path(argv[argv.index("-c") + 1]).read_text(encoding="utf-8")
    except ValueError, IndexError, OSError:
        return ""  # supervisord reports the error itself


def read_node_settings(argv: Sequence[str]) -> tuple[Settings, Paths] | None:
    """Return the settings beside the configuration file and the node's paths, or None."""
    try:
        file = Path(argv[argv.index("-c") + 1]).with_name("certmesh.toml")
        settings = load_settings(file)
        return settings, resolve_node_paths(file, settings)
    except ValueError, IndexError, SettingsError:
        return None  # the programs report the error


def _hash_file_metadata(files: str) -> str:
    digest = hashlib.sha256()
    for file in files.split("\0"):
        try:
            info = os.stat(file)  # noqa: PTH116 (runs a thousand times per start)
        except OSError:
            return ""
        digest.update(b"%d %d %d " % (info.st_ino, info.st_size, info.st_mtime_ns))
    return digest.hexdigest()


@contextmanager
def _set_environment_temporarily(values: Mapping[str, str]) -> Iterator[None]:
    before = {name: os.environ.get(name) for name in values}
    os.environ.update(values)
    try:
        yield
    finally:
        for name, value in before.items():
            if value is None:
                del os.environ[name]
            else:
                os.environ[name] = value


@contextmanager
def _without_charset_detection() -> Iterator[None]:
    """Have requests do without its optional 2 MB for guessing encodings. We read only bytes."""
    sys.modules.setdefault("charset_normalizer", None)  # type: ignore[arg-type]  # its import now fails
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "Unable to find acceptable character detection")
        yield
