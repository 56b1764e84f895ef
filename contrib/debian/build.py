"""`make deb`: build a Debian package that bundles its dependencies and uses the system's Python.

It needs neither root nor debhelper: dpkg-deb packs a tree that is assembled here. The dependencies
are copied from the running environment, which was installed from the hash-pinned lock files.
Compiled packages work with one minor version of Python, so the package depends on that version.
"""

import argparse
import gzip
import hashlib
import os
import re
import shutil
import subprocess
import sys
import tempfile
import zipfile
from collections.abc import Iterator
from importlib import metadata
from pathlib import Path

from packaging.requirements import Requirement

from contrib.generate.manual import render_man_pages

HERE = Path(__file__).parent
TREE = HERE.parents[1]
SYSTEM_PYTHON = "/usr/bin/python3"
DISTRIBUTION = "certmesh-lan"
EXTRA = "postgres"
"""psycopg is bundled without its `binary` extra, so it uses Debian's libpq."""
PRIVATE = Path("usr/lib/certmesh")
LAUNCHER = f"""\
#!/{PRIVATE}/bin/python3
from broker.cli.__main__ import main

main()
"""
LACKING = 69


def main() -> None:
    """Build the package and print its path."""
    options = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    options.add_argument("directory", type=Path, help="where the package goes")
    target = options.parse_args().directory
    with tempfile.TemporaryDirectory() as place:
        tree = Path(place) / "tree"
        lay_out(tree)
        target.mkdir(parents=True, exist_ok=True)
        print(pack(tree, metadata.version(DISTRIBUTION), target))


def lay_out(tree: Path) -> None:
    """Write all files of the package under `tree`."""
    minor = _fitting_python()
    packages = tree / PRIVATE / "lib" / f"python{minor}" / "site-packages"
    packages.mkdir(parents=True)
    for needed in sorted(_needed(DISTRIBUTION) - {DISTRIBUTION}):
        _copy_distribution(needed, packages)
    _unpack_own_wheel(packages)
    _make_environment(tree / PRIVATE, minor)
    # The bytecode is never checked against the source, because only dpkg writes there. Skipping the
    # modules that no node imports halves the time.
    compiled = ("-m", "compileall", "-q", "--invalidation-mode", "unchecked-hash")
    unused = ("-x", "/(lexers|tests)/")
    _run(SYSTEM_PYTHON, *compiled, *unused, "-s", str(tree), "-p", "/", str(packages))
    _link(tree / "usr/bin/certmesh", "../lib/certmesh/bin/certmesh")
    _put(tree / "usr/lib/systemd/system/certmesh.service", _unit())
    for name, text in render_man_pages().items():
        _put(tree / f"usr/share/man/man1/{name}.gz", gzip.compress(text.encode(), mtime=0))
    papers = tree / "usr/share/doc/certmesh"
    _put(papers / "copyright", (HERE / "copyright").read_bytes())
    history = gzip.compress((TREE / "CHANGELOG.md").read_bytes(), mtime=0)
    _put(papers / "CHANGELOG.md.gz", history)
    _put(tree / "usr/share/lintian/overrides/certmesh", (HERE / "overrides").read_bytes())


def pack(tree: Path, release: str, target: Path, compression: str = "xz") -> Path:
    """Add the control files to `tree`, build the package and return its path."""
    minor = next((tree / PRIVATE / "lib").iterdir()).name.removeprefix("python")
    control = (
        (HERE / "control")
        .read_text(encoding="utf-8")
        .format(
            release=release,
            architecture=_run("dpkg", "--print-architecture").strip(),
            size=sum(path.lstat().st_size for path in tree.rglob("*")) // 1024,
            minor=minor,
            next=_next_minor(minor),
        )
    )
    shutil.rmtree(tree / "DEBIAN", ignore_errors=True)
    sums = "".join(f"{digest}  {name}\n" for name, digest in _digests(tree))
    _put(tree / "DEBIAN/control", control.encode())
    _put(tree / "DEBIAN/md5sums", sums.encode())
    for script in ("postinst", "prerm", "postrm"):
        _put(tree / "DEBIAN" / script, (HERE / script).read_bytes(), 0o755)
    words = ("dpkg-deb", "--root-owner-group", f"-Z{compression}", "--build", str(tree))
    made = _run(*words, str(target))
    return Path(made.rpartition("in '")[2].partition("'")[0])


def _fitting_python() -> str:
    """Return the system's Python version, or exit if it differs from the running one."""
    asked = (SYSTEM_PYTHON, "-c", "import sys; print('%d.%d' % sys.version_info[:2])")
    system = _run(*asked).strip() if Path(SYSTEM_PYTHON).exists() else "missing"
    own = f"{sys.version_info.major}.{sys.version_info.minor}"
    if system != own:
        sys.stderr.write(
            f"{SYSTEM_PYTHON} is {system}, and .venv has packages for {own}.\n"
            f"Recreate it:  rm -rf .venv; make deb PYTHON={SYSTEM_PYTHON}\n"
        )
        sys.exit(LACKING)
    return own


def _next_minor(minor: str) -> str:
    major, _, number = minor.partition(".")
    return f"{major}.{int(number) + 1}"


def _needed(name: str) -> set[str]:
    """Return the normalized names of a distribution and its transitive dependencies."""
    found: set[str] = set()
    open_ones = [name]
    while open_ones:
        one = re.sub(r"[-_.]+", "-", open_ones.pop()).lower()
        if one in found:
            continue
        found.add(one)
        for line in metadata.distribution(one).requires or ():
            wanted = Requirement(line)
            if wanted.marker is None or wanted.marker.evaluate({"extra": EXTRA}):
                open_ones.append(wanted.name)
    return found


def _copy_distribution(name: str, packages: Path) -> None:
    """Copy a distribution's files from site-packages, without scripts and bytecode."""
    for file in metadata.distribution(name).files or ():
        if file.parts[0] == ".." or file.suffix == ".pyc":
            continue
        copy = packages / file
        copy.parent.mkdir(parents=True, exist_ok=True)
        shutil.copyfile(str(file.locate()), copy)


def _unpack_own_wheel(packages: Path) -> None:
    with tempfile.TemporaryDirectory() as place:
        backend = "import sys, hatchling.build as b; print(b.build_wheel(sys.argv[1]))"
        said = _run(sys.executable, "-c", backend, place)
        with zipfile.ZipFile(Path(place) / said.strip().splitlines()[-1]) as wheel:
            wheel.extractall(packages)


def _make_environment(private: Path, minor: str) -> None:
    """Create a virtual environment for the system's Python that contains no build paths."""
    _link(private / "bin/python3", "../../../bin/python3")
    _put(private / "bin/certmesh", LAUNCHER.encode(), 0o755)
    settings = f"home = /usr/bin\ninclude-system-site-packages = false\nversion = {minor}\n"
    _put(private / "pyvenv.cfg", settings.encode())


def _unit() -> bytes:
    return (TREE / "broker/cli/service/system.service").read_bytes()


def _digests(tree: Path) -> Iterator[tuple[str, str]]:
    for path in sorted(tree.rglob("*")):
        if path.is_file() and not path.is_symlink():
            # dpkg requires MD5 here. It is not used for security.
            digest = hashlib.md5(path.read_bytes(), usedforsecurity=False).hexdigest()
            yield str(path.relative_to(tree)), digest


def _put(path: Path, content: bytes, mode: int = 0o644) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(content)
    path.chmod(mode)


def _link(path: Path, target: str) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.symlink_to(target)


def _run(*words: str) -> str:
    return subprocess.run(words, check=True, cwd=TREE, stdout=subprocess.PIPE, text=True).stdout


if __name__ == "__main__":
    os.umask(0o022)
    main()
