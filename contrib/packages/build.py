"""Build the packages in several formats and for several architectures."""

import shutil
import tempfile
from collections.abc import Collection, Iterator
from pathlib import Path

from broker.common.runtime.version import get_installed_version
from contrib.packages import formats, tree
from contrib.packages.targets import TARGETS, BuildError

FORMATS = {
    "deb": (formats.pack_deb, "dpkg-deb", "apt install dpkg, or dnf install dpkg"),
    "rpm": (formats.pack_rpm, "rpmbuild", "apt install rpm, or dnf install rpm-build"),
    "tar": (formats.pack_tar, "tar", "apt install tar, or dnf install tar"),
}


def check(format_names: Collection[str], revision: int) -> None:
    """Raise `BuildError` for an invalid revision or a missing program."""
    if revision < 1:
        raise BuildError(f"the revision must be 1 or more, not {revision}")
    for name in format_names:
        _, program, install_command = FORMATS[name]
        require(program, install_command)


def require(program: str, install_command: str) -> None:
    if shutil.which(program) is None:
        raise BuildError(f"{program} is not installed; as root, run: {install_command}")


def pack_all(
    directory: Path, format_names: Collection[str], architectures: Collection[str], revision: int
) -> Iterator[Path]:
    """Yield each package as soon as it is in `directory`."""
    directory.mkdir(parents=True, exist_ok=True)
    release = f"{get_installed_version()}-{revision}"
    for architecture in architectures:
        with tempfile.TemporaryDirectory() as work:
            files = Path(work, "tree")
            target = TARGETS[architecture]
            tree.lay_out(files, target, revision)
            for name in format_names:
                pack, _, _ = FORMATS[name]
                yield pack(files, target, release, directory, compress=True)
