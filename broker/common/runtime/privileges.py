"""Permanently drop privileges at process start, before handling any input.

- Core dumps and debugging by the same user are disabled (RLIMIT_CORE 0, PR_SET_DUMPABLE 0), because
  keys and passphrases are in memory. This does not survive exec, so every process does it.
- Setuid programs grant no privileges (PR_SET_NO_NEW_PRIVS). Child processes inherit this.
- Under root, all but the required capabilities are dropped from every set, including the bounding
  set.

The renewal worker is the exception, because it runs `[[hook]]` commands such as `sudo systemctl
reload nginx` as the configured user. Each hook is confined separately.

These attributes are per thread, so they must be set before any thread starts. See prctl(2),
capabilities(7) and core(5).
"""

import contextlib
import ctypes
import os
import resource
import stat
from collections.abc import Iterator
from pathlib import Path

import msgspec

from broker.common import path_checks
from broker.common.runtime.paths import Paths
from broker.common.settings.sections import Settings
from broker.common.settings.users import get_shared_primary_gid

CAP_DAC_OVERRIDE = 1
CAP_FOWNER = 3
CAP_KILL = 5
CAP_SETPCAP = 8
CAP_NET_BIND_SERVICE = 10
CAPABILITIES_MAX = 64
FIRST_UNPRIVILEGED_PORT = 1024

_PR_SET_DUMPABLE = 4
_PR_CAPBSET_READ = 23
_PR_CAPBSET_DROP = 24
_PR_SET_NO_NEW_PRIVS = 38
_PR_CAP_AMBIENT = 47
_PR_CAP_AMBIENT_CLEAR_ALL = 4
_CAPABILITY_VERSION_3 = 0x20080522
_WORD_BITS = 32

_libc = ctypes.CDLL(None, use_errno=True)
"""Loaded once, because each `CDLL` defines a class, and root drops some forty capabilities."""


class RequiredPrivileges(msgspec.Struct, frozen=True):
    """The privileges that a process needs to keep.

    Attributes:
        listens: The `[listen]` keys that it binds. A port below 1024 needs CAP_NET_BIND_SERVICE.
        capabilities: Capability numbers to keep when running as root.
        other_users: It runs programs as other users, so nothing is dropped.
        path_settings: The settings (`section.key`) that name paths which it reads or writes.
    """

    listens: tuple[str, ...] = ()
    capabilities: tuple[int, ...] = ()
    other_users: bool = False
    path_settings: tuple[str, ...] = ()


NO_PRIVILEGES = RequiredPrivileges()
KILL_PRIVILEGES = RequiredPrivileges(capabilities=(CAP_KILL,))
"""The watchdog kills hung processes, which may run as other users."""
HOOK_PRIVILEGES = RequiredPrivileges(other_users=True)


class _CapHeader(ctypes.Structure):
    _fields_ = (("version", ctypes.c_uint32), ("pid", ctypes.c_int))


class _CapData(ctypes.Structure):
    _fields_ = (
        ("effective", ctypes.c_uint32),
        ("permitted", ctypes.c_uint32),
        ("inheritable", ctypes.c_uint32),
    )


def disable_memory_dumps() -> None:
    """Disable core dumps, and ptrace by other processes of the same user."""
    _, hard = resource.getrlimit(resource.RLIMIT_CORE)
    resource.setrlimit(resource.RLIMIT_CORE, (0, hard))
    _prctl(_PR_SET_DUMPABLE, 0)


def drop_privileges(required: RequiredPrivileges, paths: Paths, settings: Settings) -> None:
    """Drop every privilege that is not required. Call this before starting any thread.

    Root cannot enter other users' directories without CAP_DAC_OVERRIDE. It therefore keeps its file
    access capabilities if a node directory belongs to another user, as with a mounted container
    volume, or is inside such a user's private directory. With `[users]`, root joins the shared
    group instead.

    Raises:
        OSError: A system call failed. The process must not continue with excess privileges.
    """
    is_root = os.geteuid() == 0
    if is_root and settings.users.uses_separate_accounts:
        os.setgroups([get_shared_primary_gid(settings.users)])
    if required.other_users and is_root:
        return
    if is_root:
        keep = set(required.capabilities)
        if any(_has_privileged_port(getattr(settings.listen, name)) for name in required.listens):
            keep.add(CAP_NET_BIND_SERVICE)
        directories = [paths.home] if paths.separate_users else [paths.home, paths.data, paths.run]
        if any(
            _needs_cap_dac_override(path)
            for path in (*directories, *_iter_required_paths_in_settings(required, settings))
        ):
            keep |= {CAP_DAC_OVERRIDE, CAP_FOWNER}
        drop_capabilities(frozenset(keep))
    if not required.other_users:
        _prctl(_PR_SET_NO_NEW_PRIVS, 1)


def drop_capabilities(keep: frozenset[int]) -> None:
    """Drop all capabilities except `keep` from this thread and from anything it starts."""
    header = _CapHeader(_CAPABILITY_VERSION_3, 0)
    sets = (_CapData * 2)()
    if _libc.capget(ctypes.byref(header), sets) != 0:
        raise OSError(ctypes.get_errno(), "capget")
    if sets[0].effective & (1 << CAP_SETPCAP):
        for number in range(CAPABILITIES_MAX):
            # PR_CAPBSET_READ fails with EINVAL for capabilities that this kernel lacks.
            if number not in keep and _libc.prctl(_PR_CAPBSET_READ, number, 0, 0, 0) == 1:
                _prctl(_PR_CAPBSET_DROP, number)
    with contextlib.suppress(OSError):  # kernels before 4.3 have no ambient set
        _prctl(_PR_CAP_AMBIENT, _PR_CAP_AMBIENT_CLEAR_ALL)
    for word, part in enumerate(sets):
        mask = sum(1 << (number % _WORD_BITS) for number in keep if number // _WORD_BITS == word)
        part.permitted &= mask
        part.effective = part.permitted
        part.inheritable = 0
    if _libc.capset(ctypes.byref(header), sets) != 0:
        raise OSError(ctypes.get_errno(), "capset")


def _has_privileged_port(address: str) -> bool:
    """Return whether the address has a privileged port.

    Invalid addresses are rejected elsewhere.
    """
    port = address.rpartition(":")[2]
    return port.isdecimal() and 0 < int(port) < FIRST_UNPRIVILEGED_PORT


def _iter_required_paths_in_settings(
    required: RequiredPrivileges, settings: Settings
) -> Iterator[Path]:
    for key in required.path_settings:
        section, _, name = key.partition(".")
        if path := getattr(getattr(settings, section), name):
            yield Path(path)


def _needs_cap_dac_override(path: Path) -> bool:
    """Return whether root needs CAP_DAC_OVERRIDE to use a path.

    It does if another user owns the path (or its nearest existing ancestor), if another user owns a
    parent directory that is not world-searchable, or if the check fails.
    """
    try:
        real = path.resolve()
        existing = next(part for part in (real, *real.parents) if path_checks.exists(part))
        if existing.stat().st_uid != os.geteuid():
            return True
        ancestors = [part.stat() for part in existing.parents]
    except OSError, RuntimeError:
        return True
    return any(
        part.st_uid != os.geteuid() and not part.st_mode & stat.S_IXOTH for part in ancestors
    )


def _prctl(option: int, value: int) -> None:
    if _libc.prctl(option, value, 0, 0, 0) != 0:
        raise OSError(ctypes.get_errno(), f"prctl({option}, {value})")
