"""Detect the Linux distribution's family, so that advice names its commands and packages."""

import re
from pathlib import Path
from typing import Literal

Family = Literal["debian", "fedora", "alpine", "arch", "suse", "other"]
ROOT = Path("/")
_FIELD = re.compile(r"^(?:ID|ID_LIKE)=[\"']?([^\"'\n]*)", re.MULTILINE)
_FAMILIES: dict[str, Family] = {
    "debian": "debian",
    "ubuntu": "debian",
    "fedora": "fedora",
    "rhel": "fedora",
    "alpine": "alpine",
    "arch": "arch",
    "suse": "suse",
}
_INSTALL_COMMANDS = {
    "debian": "apt install",
    "fedora": "dnf install",
    "alpine": "apk add",
    "arch": "pacman -S",
    "suse": "zypper install",
}
_REMOVE_COMMANDS = {"debian": "apt remove", "fedora": "dnf remove"}
_PACKAGE_NAMES = {
    "certutil": {
        "debian": "libnss3-tools",
        "fedora": "nss-tools",
        "alpine": "nss-tools",
        "arch": "nss",
        "suse": "mozilla-nss-tools",
    },
    "libpq": {"debian": "libpq5", "arch": "postgresql-libs", "suse": "libpq5"},
    "polkit": {"debian": "polkitd"},
}
"""The packages that are not named after the software in them."""


def get_family(root: Path | None = None) -> Family:
    """Return the family of this host, or of the image at `root`, according to os-release(5)."""
    for name in ("etc/os-release", "usr/lib/os-release"):
        try:
            text = ((root or ROOT) / name).read_text(encoding="utf-8", errors="replace")
        except OSError:
            continue
        ids = " ".join(_FIELD.findall(text)).split()
        return next((_FAMILIES[each] for each in ids if each in _FAMILIES), "other")
    return "other"


def format_install_hint(software: str, root: Path | None = None) -> str:
    """Return the command that installs `software`, or a sentence on an unknown distribution."""
    if (family := get_family(root)) not in _INSTALL_COMMANDS:
        return f"install {software} with your package manager"
    return f"{_INSTALL_COMMANDS[family]} {_PACKAGE_NAMES.get(software, {}).get(family, software)}"


def format_remove_hint(package: str) -> str:
    command = _REMOVE_COMMANDS.get(get_family())
    return f"{command} {package}" if command else f"remove {package} with your package manager"
