"""The system trust store: a directory of certificate files and the bundle built from them.

Each distribution family has its own directory, update tool and bundle. A file with our name counts
as ours only if it contains the pinned certificate; any other file is left unchanged.

See update-ca-certificates(8) on Debian and Alpine, and update-ca-trust(8) on Fedora and Arch.
"""

import os
import shutil
from pathlib import Path

import msgspec
from msgspec.structs import replace

from broker.cli.node.system_tools import (
    TOOL_PATH,
    build_executable_search_path,
    relocate_path_under_root,
    run_system_command,
)
from broker.cli.truststore.anchor import (
    NAME_PREFIX,
    TrustAnchor,
    compute_pem_fingerprints,
    parse_installed_anchor,
)
from broker.cli.truststore.base import RootTrustState, State, TrustStore, UnavailableStore
from broker.common import path_checks
from broker.common.errors import ConflictError, ForbiddenError, StorageError
from broker.common.host import distro
from broker.common.runtime.files import write_atomic
from broker.common.sentences import Command, Wording

FILE_MODE = 0o644
_STATE_MESSAGES: dict[State, tuple[str, Wording]] = {
    "installed": ("installed and included in the bundle", ""),
    "missing": ("not installed", Command("certmesh trust install")),
    "stale": ("the file exists but is missing from the bundle", Command("certmesh trust install")),
    "foreign": (
        "a different certificate has this name",
        "inspect the file and remove it if it is obsolete",
    ),
}


class TrustStoreLayout(msgspec.Struct, frozen=True):
    """Where one distribution family stores locally added root certificates.

    Attributes:
        marker: A directory whose presence identifies the family.
        local: The directory for our certificate file.
        suffix: The required file name extension.
        bundle: The generated bundle that programs read.
        command: The command that rebuilds the bundle.
        force_rebuild: The command that rebuilds it even if the tool detects no change.
    """

    marker: Path
    local: Path
    suffix: str
    bundle: Path
    command: tuple[str, ...]
    force_rebuild: str


_DEBIAN = TrustStoreLayout(
    marker=Path("/usr/local/share/ca-certificates"),
    local=Path("/usr/local/share/ca-certificates"),
    suffix=".crt",
    bundle=Path("/etc/ssl/certs/ca-certificates.crt"),
    command=("update-ca-certificates",),
    force_rebuild="update-ca-certificates --fresh",
)
_FEDORA = TrustStoreLayout(
    marker=Path("/etc/pki/ca-trust/source"),
    local=Path("/etc/pki/ca-trust/source/anchors"),
    suffix=".pem",
    bundle=Path("/etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem"),
    command=("update-ca-trust", "extract"),
    force_rebuild="update-ca-trust extract",
)
LAYOUTS = (
    _FEDORA,
    replace(
        _FEDORA,
        marker=Path("/etc/ca-certificates/trust-source"),  # Arch
        local=Path("/etc/ca-certificates/trust-source/anchors"),
        bundle=Path("/etc/ca-certificates/extracted/tls-ca-bundle.pem"),
    ),
    TrustStoreLayout(
        marker=Path("/etc/pki/trust"),  # SUSE
        local=Path("/etc/pki/trust/anchors"),
        suffix=".pem",
        bundle=Path("/var/lib/ca-certificates/ca-bundle.pem"),
        command=("update-ca-certificates",),
        force_rebuild="update-ca-certificates -f",
    ),
    replace(_DEBIAN, marker=Path("/etc/apk")),  # Alpine: like Debian, but its tool takes no options
)


def find_system_trust_store(root: Path | None) -> TrustStore:
    """Return the system store (under `root`, if set), or a placeholder if its tool is missing."""
    layouts = (
        layout
        for layout in LAYOUTS
        if path_checks.is_dir(relocate_path_under_root(root, layout.marker))
    )
    store = SystemStore(next(layouts, _DEBIAN), root)
    if store.has_ca_bundle_update_tool:
        return store
    tool = store.layout.command[0]
    hint = distro.format_install_hint("ca-certificates", root)
    return UnavailableStore(
        RootTrustState("system", tool, "unavailable", f"{tool} is not installed", hint)
    )


class SystemStore(msgspec.Struct, frozen=True):
    """A distribution's system trust store, on this host or in an OS image at `root`."""

    layout: TrustStoreLayout
    root: Path | None = None

    @property
    def has_ca_bundle_update_tool(self) -> bool:
        """Whether the tool that rebuilds the bundle is installed."""
        tool = self.layout.command[0]
        if self.root is None or self.layout is _DEBIAN:
            return shutil.which(tool, path=build_executable_search_path()) is not None
        directories = (
            relocate_path_under_root(self.root, Path(directory))
            for directory in TOOL_PATH.split(":")
        )
        return any(path_checks.exists(directory / tool) for directory in directories)

    def get_anchor_install_status(self, anchor: TrustAnchor) -> RootTrustState:
        """Return the root's state in this store."""
        state = self._get_root_install_state(anchor)
        path = self.get_root_certificate_path(anchor)
        detail, hint = _STATE_MESSAGES[state]
        if state == "stale" and not path_checks.exists(path):
            detail, hint = self._explain_bundled_root(anchor)
        return RootTrustState("system", str(path), state, detail, hint)

    def _explain_bundled_root(self, anchor: TrustAnchor) -> tuple[str, str]:
        """Return why the bundle has the root although our file does not exist, and what to do."""
        rebuild = self.layout.force_rebuild
        for file in sorted(self.get_root_certificate_path(anchor).parent.rglob("*")):
            is_readable = os.access(file, os.R_OK) and path_checks.is_file(file)
            if is_readable and anchor.pin in compute_pem_fingerprints(_read_if_exists(file) or ""):
                hint = f"to stop trusting the root, remove it from {file}, then run: {rebuild}"
                return f"trusted through {file}, which was installed separately", hint
        # Debian's tool keeps the old bundle if no certificates remain.
        return "the file was removed but the bundle still contains the root", rebuild

    def list_anchors(self) -> list[TrustAnchor]:
        """Return the roots that certmesh has installed here."""
        directory = relocate_path_under_root(self.root, self.layout.local)
        return [
            anchor
            for file in sorted(directory.glob(f"{NAME_PREFIX}*{self.layout.suffix}"))
            for anchor in parse_installed_anchor(file.stem, _read_if_exists(file) or "")
        ]

    def install(self, anchor: TrustAnchor) -> None:
        """Write the root's file and rebuild the bundle.

        Raises:
            ConflictError: The file exists and contains a different certificate.
            ForbiddenError: The user lacks write permission.
            StorageError: The file could not be written.
        """
        if self._get_root_install_state(anchor) == "foreign":
            raise ConflictError(
                f"{self.get_root_certificate_path(anchor)} is not this mesh's root and was left "
                "unchanged"
            )
        try:
            self.get_root_certificate_path(anchor).parent.mkdir(parents=True, exist_ok=True)
            write_atomic(self.get_root_certificate_path(anchor), anchor.pem.encode(), FILE_MODE)
        except OSError as error:
            raise _convert_os_error_to_mesh_error(
                error, self.get_root_certificate_path(anchor)
            ) from None
        self._rebuild_bundle()

    def uninstall(self, anchor: TrustAnchor) -> None:
        """Remove the root's file and rebuild the bundle.

        Raises:
            ConflictError: The file contains a different certificate.
            ForbiddenError: The user lacks write permission.
            StorageError: The file could not be removed.
        """
        if self._get_root_install_state(anchor) == "foreign":
            raise ConflictError(
                f"{self.get_root_certificate_path(anchor)} is not this mesh's root and was left "
                "unchanged"
            )
        try:
            self.get_root_certificate_path(anchor).unlink(missing_ok=True)
        except OSError as error:
            raise _convert_os_error_to_mesh_error(
                error, self.get_root_certificate_path(anchor)
            ) from None
        self._rebuild_bundle()

    def _get_root_install_state(self, anchor: TrustAnchor) -> State:
        file_text = _read_if_exists(self.get_root_certificate_path(anchor))
        bundled = anchor.pin in compute_pem_fingerprints(
            _read_if_exists(relocate_path_under_root(self.root, self.layout.bundle)) or ""
        )
        if file_text is None:
            return "stale" if bundled else "missing"
        if compute_pem_fingerprints(file_text) != {anchor.pin}:
            return "foreign"
        return "installed" if bundled else "stale"

    def _rebuild_bundle(self) -> None:
        if self.root is None:
            run_system_command(self.layout.command)
        elif self.layout is _DEBIAN:
            run_system_command(_prepare_image_ca_update_command(self.root))
        else:
            # These tools have no options for other paths, so run them inside the image.
            run_system_command(["chroot", str(self.root), *self.layout.command])

    def get_root_certificate_path(self, anchor: TrustAnchor) -> Path:
        return (
            relocate_path_under_root(self.root, self.layout.local)
            / f"{anchor.name}{self.layout.suffix}"
        )


def _prepare_image_ca_update_command(root: Path) -> list[str]:
    """Prepare the OS image at `root`; return the `update-ca-certificates` command for it.

    The command runs the host's copy of the tool.
    """
    command = list(_DEBIAN.command)
    share = Path("/usr/share/ca-certificates")
    conf = Path("/etc/ca-certificates.conf")
    directories = {"local": _DEBIAN.local, "etc": _DEBIAN.bundle.parent, "": share}
    for option_prefix, directory in directories.items():
        relocate_path_under_root(root, directory).mkdir(parents=True, exist_ok=True)
        command += [f"--{option_prefix}certsdir", str(relocate_path_under_root(root, directory))]
    command += ["--certsconf", str(relocate_path_under_root(root, conf))]
    command += [
        "--hooksdir",
        str(relocate_path_under_root(root, Path("/etc/ca-certificates/update.d"))),
    ]
    relocate_path_under_root(root, conf).touch()
    return command


def _read_if_exists(path: Path) -> str | None:
    try:
        return path.read_text(encoding="ascii", errors="replace")
    except FileNotFoundError:
        return None
    except OSError as error:
        raise _convert_os_error_to_mesh_error(error, path) from None


def _convert_os_error_to_mesh_error(error: OSError, path: Path) -> ForbiddenError | StorageError:
    if isinstance(error, PermissionError):
        return ForbiddenError(
            f"permission denied: {path} requires root",
            hint="run this command with sudo, and specify this node with --home",
        )
    return StorageError(f"cannot access {path}: {error.strerror or error}")
