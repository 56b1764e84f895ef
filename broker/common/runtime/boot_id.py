"""The Linux boot ID, which changes on every reboot."""

from functools import cache
from pathlib import Path

BOOT_ID = Path("/proc/sys/kernel/random/boot_id")


@cache
def boot_id() -> str:
    """Return the boot ID. Boot-clock times saved under a different ID are meaningless."""
    return BOOT_ID.read_text(encoding="ascii").strip()
