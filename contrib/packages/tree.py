"""Lay out the files that the .deb, the .rpm and the tarball have in common."""

import gzip
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from broker.common.runtime import bundle
from contrib.generate.manual import API_PAGE, render_api_page, render_man_pages
from contrib.packages import manual, runtime, targets
from contrib.packages.targets import CHECKOUT, PREFIX, SITE_PACKAGES, Target

LAUNCHER = f"""\
#!/{PREFIX}/bin/python3 -I
from broker.cli.__main__ import main

main()
"""


def lay_out(tree: Path, target: Target, revision: int = 1) -> None:
    """Write the files under `tree`, as they are installed under `/`."""
    private = tree / PREFIX
    _unpack_own_wheel(private / SITE_PACKAGES)
    runtime.compile_bytecode(runtime.prepare(targets.find_native()), private)
    copy = ("cp", "-RT", runtime.prepare(target), private)
    subprocess.run(copy, check=True)
    put(private / bundle.FILE.name, f"{revision} {targets.read_lock_date()}\n".encode())
    put(private / "bin/certmesh", LAUNCHER.encode(), 0o755)
    put(private / "licenses/certmesh/LICENSE", (CHECKOUT / "LICENSE").read_bytes())
    (tree / "usr/bin").mkdir()
    (tree / "usr/bin/certmesh").symlink_to("../lib/certmesh/bin/certmesh")
    unit = (CHECKOUT / "broker/cli/service/system.service").read_bytes()
    put(tree / "usr/lib/systemd/system/certmesh.service", unit)
    for name, text in render_man_pages().items():
        put(tree / f"usr/share/man/man1/{name}.gz", gzip.compress(text.encode(), mtime=0))
    put(tree / f"usr/share/man/{API_PAGE}.gz", gzip.compress(render_api_page().encode(), mtime=0))
    changelog = gzip.compress((CHECKOUT / "CHANGELOG.md").read_bytes(), mtime=0)
    put(tree / "usr/share/doc/certmesh/CHANGELOG.md.gz", changelog)
    manual.copy(tree / "usr/share/doc/certmesh/docs")
    runtime.normalize_modes(tree)
    clear_execute_bits(private / "lib")


def clear_execute_bits(directory: Path) -> None:
    """Libraries and modules are only loaded, so they must not be executable (Debian Policy 8.1)."""
    for path in directory.rglob("*"):
        if path.is_file() and not path.is_symlink():
            path.chmod(0o644)


def _unpack_own_wheel(packages: Path) -> None:
    with tempfile.TemporaryDirectory() as place:
        backend = "import sys, hatchling.build as b; b.build_wheel(sys.argv[1])"
        subprocess.run((sys.executable, "-c", backend, place), check=True, cwd=CHECKOUT)
        (wheel,) = Path(place).iterdir()
        shutil.unpack_archive(wheel, packages, "zip")


def put(path: Path, content: bytes, mode: int = 0o644) -> None:
    """Write a new file, so that hard links to an earlier one keep their content."""
    path.parent.mkdir(parents=True, exist_ok=True)
    path.unlink(missing_ok=True)
    path.write_bytes(content)
    path.chmod(mode)
