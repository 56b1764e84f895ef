"""Pack a tree as a .deb, an .rpm or a tarball. None needs root, and none changes its content.

`release` is `VERSION-REVISION`. Tests turn `compress` off, because it takes most of the time.
"""

import hashlib
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from broker.cli.commands.completion import SCRIPTS
from contrib import project_urls
from contrib.packages import timestamp
from contrib.packages.targets import CHECKOUT, GLIBC_MINOR, HERE, PREFIX, Target
from contrib.packages.tree import put

DEBIAN = CHECKOUT / "contrib/debian"
NO_EMAIL = "maintainers@certmesh.invalid"
"""Debian requires an address. RFC 2606 reserves this domain for names that cannot exist."""
MOVABLE_LAUNCHER = b"""\
#!/bin/sh
self=$(readlink -f "$0")
exec "${self%/*}/python3" -I -m broker.cli "$@"
"""


def pack_deb(tree: Path, target: Target, release: str, out: Path, *, compress: bool) -> Path:
    file = out / f"certmesh_{release}_{target.name}.deb"
    with _link_copy(tree) as copy:
        put(copy / "usr/share/doc/certmesh/copyright", (DEBIAN / "copyright").read_bytes())
        put(copy / "usr/share/lintian/overrides/certmesh", (DEBIAN / "overrides").read_bytes())
        _put_completions(copy, zsh_dir="vendor-completions")
        sums = []
        size_bytes = 0
        for path in sorted(copy.rglob("*"), key=str):
            if path.is_file() and not path.is_symlink():
                content = path.read_bytes()
                digest = hashlib.md5(content, usedforsecurity=False).hexdigest()
                sums.append(f"{digest}  {path.relative_to(copy)}\n")
                size_bytes += len(content)
        put(copy / "DEBIAN/control", _render_control(target, release, size_bytes).encode())
        put(copy / "DEBIAN/md5sums", "".join(sums).encode())
        for script in ("postinst", "prerm", "postrm"):
            put(copy / "DEBIAN" / script, (DEBIAN / script).read_bytes(), 0o755)
        # Debian 11 cannot unpack zstd. Higher levels of xz take minutes to save a tenth.
        compression = ("-Zxz", "-z1") if compress else ("-Znone",)
        time_s = timestamp.find_source_time()
        timestamp.set_file_times(copy, time_s)
        for_headers = ("env", f"{timestamp.VARIABLE}={time_s}")
        _run(*for_headers, "dpkg-deb", "--root-owner-group", *compression, "--build", copy, file)
    return file


def _render_control(target: Target, release: str, size_bytes: int) -> str:
    urls = project_urls.read()
    template = (DEBIAN / "control").read_text(encoding="utf-8")
    control = template.format(
        release=release,
        architecture=target.name,
        email=urls.email or NO_EMAIL,
        size=size_bytes // 1024,
        glibc=GLIBC_MINOR,
    )
    return f"{control}Homepage: {urls.source}\n" if urls.source else control


def pack_rpm(tree: Path, target: Target, release: str, out: Path, *, compress: bool) -> Path:
    file = out / f"certmesh-{release}.{target.machine}.rpm"
    version, _, revision = release.partition("-")
    with _link_copy(tree) as copy, tempfile.TemporaryDirectory(dir=tree.parent) as work:
        _put_completions(copy, zsh_dir="site-functions")
        macros = {
            **dict.fromkeys(("_topdir", "_dbpath", "_tmppath"), work),
            "_rpmdir": out.resolve(),
            "_rpmfilename": file.name,
            "_binary_payload": "w7.zstdio" if compress else "w0.gzdio",
            "certmesh_version": version,
            "certmesh_revision": revision,
            "glibc": GLIBC_MINOR,
            "prerm": DEBIAN / "prerm",
            "tree": copy,
        }
        if source := project_urls.read().source:
            macros["certmesh_url"] = source
        options = [f"--define={name} {value}" for name, value in macros.items()]
        options += ["-bb", "--quiet", f"--target={target.machine}-linux"]
        _run("rpmbuild", *options, HERE / "certmesh.spec")
    return file


def pack_tar(tree: Path, target: Target, release: str, out: Path, *, compress: bool) -> Path:
    file = out / f"certmesh-{release}-linux-{target.name}.tar{'.gz' if compress else ''}"
    with _link_copy(tree) as copy:
        put(copy / PREFIX / "bin/certmesh", MOVABLE_LAUNCHER, 0o755)
        _put_completions(copy, zsh_dir="site-functions")
        (copy / "usr/share").rename(copy / PREFIX / "share")
        options = ("--owner=0", "--group=0", "--sort=name", "--auto-compress")
        _run("tar", *options, "-cf", file, "-C", copy / PREFIX.parent, PREFIX.name)
    return file


def _put_completions(tree: Path, *, zsh_dir: str) -> None:
    """Add the shells' completion scripts. Debian's zsh looks in another directory than others."""
    files = {
        "bash": Path("bash-completion/completions/certmesh"),
        "zsh": Path("zsh", zsh_dir, "_certmesh"),
        "fish": Path("fish/vendor_completions.d/certmesh.fish"),
    }
    for shell, file in files.items():
        put(tree / "usr/share" / file, SCRIPTS[shell].encode())
        for directory in file.parents:  # whatever the umask is; zsh ignores a group-writable one
            (tree / "usr/share" / directory).chmod(0o755)


@contextmanager
def _link_copy(tree: Path) -> Iterator[Path]:
    with tempfile.TemporaryDirectory(dir=tree.parent) as work:
        _run("cp", "-al", tree, Path(work, "tree"))
        yield Path(work, "tree")


def _run(*words: str | Path) -> None:
    subprocess.run(words, check=True, stdout=subprocess.DEVNULL)
