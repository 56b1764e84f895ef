"""Find the hosts in known_hosts files for which trusting a CA changes the key that ssh asks for.

If a known_hosts file has a CA for a host, ssh prefers any certificate to the pinned key. When it
cannot verify that certificate, it compares the certified key, usually Ed25519, with the pinned one.
"""

import base64
import contextlib
import hmac
import os
import pwd
import re
from collections.abc import Iterable, Sequence
from fnmatch import fnmatchcase
from pathlib import Path

from broker.common.host import openssh

HOSTS_FILE = Path("/etc/hosts")
NAMES_MAX = 500
SHOWN_MAX = 20
HASHED = "|1|"
_ENTRY = re.compile(r"^[ \t]*(?![#@])([!-~]+)[ \t]+((?:ssh|ecdsa)-\S+)[ \t]+AAAA", re.MULTILINE)


def list_files() -> list[Path]:
    """Return the default known_hosts files of the system and of each account."""
    own = {Path(account.pw_dir, ".ssh/known_hosts") for account in pwd.getpwall()}
    return [*filter(os.path.isfile, (openssh.SSH_DIR / "ssh_known_hosts", *sorted(own)))]


def describe_affected(file: Path, pattern_lists: Sequence[str]) -> str:
    """Name the hosts in `file` that match one of the lists and have no Ed25519 key, or return "".

    A hashed name is recognized only if /etc/hosts has it. The others are counted.
    """
    names = re.sub(r"#.*", "", openssh.read_file(HOSTS_FILE).decode(errors="replace")).split()
    key_types: dict[str, set[str]] = {}
    for hosts, key_type in _ENTRY.findall(openssh.read_file(file).decode(errors="replace")):
        for host in _reveal(hosts, names[:NAMES_MAX]).split(","):
            key_types.setdefault(host, set()).add(key_type)
    lacking = [host for host, types in key_types.items() if "ssh-ed25519" not in types]
    hashed = {host for host in lacking if host.startswith(HASHED)}
    named = [h for h in lacking if h not in hashed and any(_matches(h, p) for p in pattern_lists)]
    unnamed = [f"up to {len(hashed)} with a hashed name"] if hashed else []
    return ", ".join((*shorten(named), *unnamed))


def shorten(names: Sequence[str]) -> list[str]:
    """Return the first names, followed by the number of the others."""
    others = len(names) - SHOWN_MAX
    return [*names[:SHOWN_MAX], f"{others} more"] if others > 0 else [*names]


def _reveal(hosts: str, candidates: Iterable[str]) -> str:
    if hosts.startswith(HASHED):
        with contextlib.suppress(ValueError):
            salt, digest = map(base64.b64decode, hosts.removeprefix(HASHED).split("|"))
            for name in candidates:
                if hmac.digest(salt, name.lower().encode(), "sha1") == digest:
                    return name
    return hosts


def _matches(host: str, patterns: str) -> bool:
    matching = [p for p in patterns.split(",") if fnmatchcase(host.lower(), p.removeprefix("!"))]
    return bool(matching) and not any(pattern.startswith("!") for pattern in matching)
