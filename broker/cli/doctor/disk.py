"""Check free space and writability. A failing SD card often becomes read-only first."""

import os
from collections.abc import Iterable, Iterator
from pathlib import Path

import msgspec

from broker.cli.doctor import backup_directory
from broker.cli.doctor.context import DoctorContext
from broker.cli.doctor.finding import Finding
from broker.common import path_checks
from broker.common.display.formatting import format_size
from broker.common.text import abbreviate_list

NAME = "disk"
LOW_BYTES = 512 * 1024 * 1024
FULL_BYTES = 32 * 1024 * 1024
"""Below this, backups and ledger copies are rejected and any SQLite commit may fail."""
LOW_INODES = 1000


class FileSystemUsage(msgspec.Struct, frozen=True):
    """The free space on one file system, and the node's directories on it."""

    directories: tuple[Path, ...]
    free_bytes: int
    free_inodes: int | None
    """None if the file system has no inode limit, as on btrfs."""
    is_read_only: bool


def check_disk_space(node: DoctorContext) -> Iterator[Finding]:
    """Check every file system that the node writes to."""
    paths = node.paths
    backup = node.settings.backup.directory
    directories = (paths.data, paths.log, paths.run, *((Path(backup),) if backup else ()))
    yield from evaluate_disk_space(_measure_file_systems(directories))
    yield from backup_directory.check(node)


def evaluate_disk_space(disks: Iterable[FileSystemUsage]) -> Iterator[Finding]:
    """Yield one finding per file system."""
    for disk in disks:
        directories = abbreviate_list(disk.directories)
        free = f"{format_size(disk.free_bytes)} free"
        is_low_on_inodes = disk.free_inodes is not None and disk.free_inodes < LOW_INODES
        hint = f"du -xh {disk.directories[0]} | sort -h | tail"
        if disk.is_read_only:
            read_only_hint = (
                "check dmesg | tail: the kernel remounts a file system read-only after errors"
            )
            yield Finding(
                NAME, "fail", f"{directories} is on a read-only file system", read_only_hint
            )
        elif disk.free_bytes < FULL_BYTES or disk.free_inodes == 0:
            yield Finding(NAME, "fail", f"{directories} is full: {free}", hint)
        elif disk.free_bytes < LOW_BYTES or is_low_on_inodes:
            shortage = f"only {disk.free_inodes} inodes free" if is_low_on_inodes else free
            yield Finding(NAME, "warn", f"{directories}: {shortage}", hint)
        else:
            yield Finding(NAME, "ok", f"{free} at {disk.directories[0]}")


def _measure_file_systems(directories: Iterable[Path]) -> tuple[FileSystemUsage, ...]:
    """Group the existing directories by file system and measure each file system."""
    by_device: dict[int, FileSystemUsage] = {}
    for directory in directories:
        if not path_checks.is_dir(directory):
            continue
        device = directory.stat().st_dev
        stats = os.statvfs(directory)
        known = by_device[device].directories if device in by_device else ()
        by_device[device] = FileSystemUsage(
            directories=(*known, directory),
            free_bytes=stats.f_bavail * stats.f_frsize,
            free_inodes=stats.f_favail if stats.f_files else None,
            is_read_only=bool(stats.f_flag & os.ST_RDONLY),
        )
    return tuple(by_device.values())
