"""The user's NSS databases: the shared one that Chromium uses, and Firefox profiles.

Each database is a directory managed with `certutil`. NSS keeps the nickname under which it first
saw a certificate, for example in a .p12 file, so the root is identified by its fingerprint.
Chromium 146 and Firefox 147 moved their databases to XDG paths but keep using an old one if it
exists. Snaps and Flatpaks have their own home directories.
"""

import contextlib
import os
import re
import shutil
from collections.abc import Iterator
from pathlib import Path

import msgspec

from broker.cli.node.system_tools import (
    build_executable_search_path,
    relocate_path_under_root,
    run_system_command,
)
from broker.cli.truststore.anchor import (
    NAME_PREFIX,
    TrustAnchor,
    find_certificate,
    parse_installed_anchor,
)
from broker.cli.truststore.base import RootTrustState, State, TrustStore, UnavailableStore
from broker.cli.user_files import OSUser
from broker.common import path_checks
from broker.common.errors import ConflictError, InternalError
from broker.common.host import distro
from broker.common.sentences import Command, Sentence

TOOL = "certutil"
REGULAR_UID_MIN = 1000
"""UID_MIN in login.defs(5). Lower UIDs are system accounts."""
TRUSTED_FOR_SERVERS = "C,,"
"""Trust the CA for TLS servers only, not for email or code signing."""
UNTRUSTED = ",,"
_LISTING_ROW = re.compile(r"^(\S.*?) +(\w*),\w*,\w* *$", re.MULTILINE)
_FINGERPRINT_AND_SSL_FLAGS = re.compile(
    r"Fingerprint \(SHA-256\):\s+([0-9A-F:]+)(.*?)(?:Email Flags:|\nCertificate:|\Z)", re.DOTALL
)
_DATABASE = "cert9.db"
_SHARED = (
    ".pki/nssdb",
    "snap/*/current/.pki/nssdb",
    "snap/*/current/.local/share/pki/nssdb",
    ".var/app/*/.pki/nssdb",
    ".var/app/*/data/pki/nssdb",
)
_PROFILES = (
    ".mozilla/firefox/*",
    "snap/firefox/common/.mozilla/firefox/*",
    "snap/firefox/common/.config/mozilla/firefox/*",
    ".var/app/org.mozilla.firefox/.mozilla/firefox/*",
    ".var/app/org.mozilla.firefox/config/mozilla/firefox/*",
    ".librewolf/*",
    ".thunderbird/*",
    "snap/thunderbird/common/.thunderbird/*",
    ".var/app/org.mozilla.Thunderbird/.thunderbird/*",
)
_BROWSERS = (
    *("firefox", "firefox-esr", "chromium", "chromium-browser", "google-chrome"),
    *("brave-browser", "microsoft-edge", "vivaldi"),
)
_BIN_DIRECTORIES = (Path("/usr/bin"), Path("/usr/local/bin"), Path("/snap/bin"))

_STATE_DETAILS: dict[State, str] = {
    "installed": "trusted for servers",
    "missing": "not installed",
    "foreign": "a different certificate has this name",
}


class UserHomeAndXDGPaths(msgspec.Struct, frozen=True):
    """The directories in which to look for one user's NSS databases.

    These are the home, XDG config and XDG data directories. `root` is the root directory of an OS
    image being modified, if any. `sudo_user` is the user who ran `sudo`, if any.
    """

    home: Path
    config: Path
    data: Path
    root: Path | None = None
    sudo_user: OSUser | None = None


def get_default_xdg_directories(
    home: Path, root: Path | None = None, sudo_user: OSUser | None = None
) -> UserHomeAndXDGPaths:
    return UserHomeAndXDGPaths(home, home / ".config", home / ".local" / "share", root, sudo_user)


def find_nss_stores(dirs: UserHomeAndXDGPaths) -> tuple[TrustStore, ...]:
    """Return a user's NSS stores, or a placeholder that explains why none is usable."""
    databases = tuple(dict.fromkeys(_find_nss_databases(dirs)))
    if not databases:
        return (UnavailableStore(_explain_missing_database(dirs), is_empty=True),)
    tool = shutil.which(TOOL, path=build_executable_search_path())
    if tool is None:
        hint = distro.format_install_hint(TOOL, dirs.root)
        return (
            UnavailableStore(
                RootTrustState(
                    "nss", str(dirs.home), "unavailable", "certutil is not installed", hint
                )
            ),
        )
    return tuple(_open_nss_store(tool, directory, dirs.sudo_user) for directory in databases)


def _explain_missing_database(dirs: UserHomeAndXDGPaths) -> RootTrustState:
    """Explain why a user has no NSS database: no browser is installed, or it never ran."""
    candidates = (
        relocate_path_under_root(dirs.root, path) / name
        for name in _BROWSERS
        for path in _BIN_DIRECTORIES
    )
    browser = next((path.name for path in candidates if path_checks.exists(path)), "")
    if not browser:
        return RootTrustState("nss", str(dirs.home), "none", "no NSS database was found")
    if dirs.root is None and dirs.sudo_user is None and os.geteuid() < REGULAR_UID_MIN:
        hint = Sentence(
            t"from the account that uses the browser, run: {Command('sudo certmesh trust install')}"
        )
        return RootTrustState(
            "nss", str(dirs.home), "none", "no browser profile was found for this user", hint
        )
    detail = f"{browser} is installed but has no certificate database yet"
    return RootTrustState(
        "nss", str(dirs.home), "unavailable", detail, f"start {browser} once, then try again"
    )


def _open_nss_store(tool: str, directory: Path, sudo_user: OSUser | None) -> TrustStore:
    if directory.stat().st_uid != (os.geteuid() if sudo_user is None else sudo_user.uid):
        # Files that root writes to another user's profile would be unreadable to that user.
        detail = "belongs to another user"
        return UnavailableStore(
            RootTrustState(
                "nss", str(directory), "unavailable", detail, "run this command as that user"
            )
        )
    return NSSStore(tool, directory, sudo_user)


class NSSStore(msgspec.Struct, frozen=True):
    """One NSS certificate database."""

    tool: str
    directory: Path
    sudo_user: OSUser | None = None

    def get_anchor_install_status(self, anchor: TrustAnchor) -> RootTrustState:
        """Return the root's state in this database."""
        state = self._get_root_install_state(anchor)
        hint = Command("certmesh trust install --store nss") if state == "missing" else ""
        return RootTrustState("nss", str(self.directory), state, _STATE_DETAILS[state], hint)

    def list_anchors(self) -> list[TrustAnchor]:
        """Return the roots that certmesh has installed here."""
        return [
            anchor
            for name, _ in self._list_entries()
            if name.startswith(NAME_PREFIX)
            for anchor in parse_installed_anchor(name, self._run_certutil("-L", "-a", "-n", name))
        ]

    def find_anchor(self, pin: str) -> TrustAnchor | None:
        """Return the trusted root with this fingerprint. Its nickname stands in for the mesh."""
        if not (nickname := self._find_trusted_nickname(pin)):
            return None
        pem = find_certificate(self._run_certutil("-L", "-a", "-n", nickname), pin)
        return TrustAnchor(nickname, pin, pem)

    def install(self, anchor: TrustAnchor) -> None:
        """Add the root to the database.

        Raises:
            ConflictError: A different certificate has the root's nickname.
            InternalError: `certutil` failed.
        """
        self._check_no_nickname_conflict(anchor)
        self._run_certutil(
            "-A", "-a", "-n", anchor.name, "-t", TRUSTED_FOR_SERVERS, stdin=anchor.pem
        )

    def uninstall(self, anchor: TrustAnchor) -> None:
        """Stop trusting the root. Raises the same errors as `install`.

        An entry that the user imported stays without trust, as part of a client's chain. So does
        one that shares its subject with another, because `certutil -D` might delete the other.
        """
        self._check_no_nickname_conflict(anchor)
        if self._read_own_entry(anchor).keys() == {anchor.pin}:
            self._run_certutil("-D", "-n", anchor.name)
        if self._find_trusted_nickname(anchor.pin):
            self._run_certutil("-A", "-a", "-n", anchor.name, "-t", UNTRUSTED, stdin=anchor.pem)

    def _check_no_nickname_conflict(self, anchor: TrustAnchor) -> None:
        if self._get_root_install_state(anchor) == "foreign":
            raise ConflictError(
                f"{anchor.name} in {self.directory} is not this mesh's root and was left unchanged"
            )

    def _get_root_install_state(self, anchor: TrustAnchor) -> State:
        if self._find_trusted_nickname(anchor.pin):
            return "installed"
        own = self._read_own_entry(anchor)
        return "foreign" if own and anchor.pin not in own else "missing"

    def _find_trusted_nickname(self, pin: str) -> str:
        """Return a nickname that leads to this certificate if it is a trusted CA, or else ""."""
        for nickname, ssl_flags in self._list_entries():
            # certutil cannot look up every nickname that other programs create.
            with contextlib.suppress(InternalError):
                if "C" in ssl_flags and self._read_trust(nickname).get(pin):
                    return nickname
        return ""

    def _list_entries(self) -> list[tuple[str, str]]:
        """Return each certificate's nickname and its trust flags for TLS."""
        return _LISTING_ROW.findall(self._run_certutil("-L"))

    def _read_own_entry(self, anchor: TrustAnchor) -> dict[str, bool]:
        return self._read_trust(anchor.name) if anchor.name in dict(self._list_entries()) else {}

    def _read_trust(self, nickname: str) -> dict[str, bool]:
        """Return, by pin, whether each certificate with this nickname's subject is a trusted CA."""
        found = _FINGERPRINT_AND_SSL_FLAGS.findall(self._run_certutil("-L", "-n", nickname))
        return {digits.replace(":", "").lower(): "Trusted CA" in flags for digits, flags in found}

    def _run_certutil(self, *args: str, stdin: str = "") -> str:
        verb, *rest = args
        try:
            return run_system_command(
                [self.tool, verb, "-d", f"sql:{self.directory}", *rest], stdin, self.sudo_user
            )
        except InternalError as error:
            raise InternalError(
                f"{self.directory}: {error.detail}",
                hint="close the browser and try again; if the database has a primary "
                "password, import the root in the browser's settings",
            ) from None


def _find_nss_databases(dirs: UserHomeAndXDGPaths) -> Iterator[Path]:
    patterns = [(dirs.home, pattern) for pattern in (*_SHARED, *_PROFILES)]
    patterns += [(dirs.data, "pki/nssdb"), (dirs.config, "mozilla/firefox/*")]
    for top, pattern in patterns:
        for file in sorted(top.glob(f"{pattern}/{_DATABASE}")):
            if os.access(file, os.R_OK):
                yield file.parent
