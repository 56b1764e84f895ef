"""Write a directory for a web server, with the packages, the manual and a signed apt repository.

The variable SIGNING_KEY has the key's fingerprint. The directory appears only once it is complete.
"""

import argparse
import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from broker.common.runtime.version import get_installed_version
from contrib.packages import build, repository, runtime, signing
from contrib.packages.targets import CHECKOUT, TARGETS, BuildError

FRONT_PAGE = """\
<!doctype html>
<html lang="en">
<meta charset="utf-8">
<meta name="viewport" content="width=device-width">
<title>certmesh {release}</title>
<h1>certmesh {release}</h1>
<p>Read <a href="manual/index.html">the manual</a>,
<a href="manual/guides/install.html#install-from-an-apt-repository">install with apt</a>,
or download a file. <a href="{key}">{key}</a> verifies the repository and the checksums.</p>
<ul>
{files}
</ul>
</html>
"""


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--out", help="a new directory; default: dist/release-VERSION-REVISION")
    parser.add_argument("--revision", type=int, default=1)
    options = parser.parse_args()
    release = f"{get_installed_version()}-{options.revision}"
    out = Path(options.out or f"dist/release-{release}").expanduser().absolute()
    fingerprint = os.environ.get("SIGNING_KEY", "").replace(" ", "")
    _check(out, options.revision, fingerprint)

    out.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=out.parent, prefix=".release-") as work:
        draft = Path(work, "release")
        _build_manual(draft / "manual")
        _build_packages(draft / repository.PACKAGES, options.revision)
        repository.write(draft, fingerprint)
        _write_front_page(draft, release)
        runtime.normalize_modes(draft)
        draft.rename(out)
    print(out)


def _check(out: Path, revision: int, fingerprint: str) -> None:
    if os.path.lexists(out):
        raise BuildError(f"{out} already exists; move it away, or name a new directory in OUT")
    build.check(build.FORMATS, revision)
    build.require("dpkg-scanpackages", "apt install dpkg-dev, or dnf install dpkg-dev")
    for program in ("gpg", "gpg-agent"):
        build.require(program, "apt install gnupg, or dnf install gnupg2")
    signing.check_key(fingerprint)


def _build_manual(directory: Path) -> None:
    print("building the manual ...", file=sys.stderr)
    command = ("sh", CHECKOUT / "contrib/site/build.sh")
    environ = {**os.environ, "PROJECT_PYTHON": sys.executable}
    subprocess.run(command, check=True, stdout=subprocess.DEVNULL, env=environ)
    # Sphinx's hidden cache has paths of this machine.
    shutil.copytree(CHECKOUT / ".site/html", directory, ignore=shutil.ignore_patterns(".*"))


def _build_packages(directory: Path, revision: int) -> None:
    print("building the packages ...", file=sys.stderr)
    for file in build.pack_all(directory, build.FORMATS, TARGETS, revision):
        print(file.name, file=sys.stderr)
    command = (sys.executable, "-m", "hatchling", "build", "--directory", directory)
    subprocess.run(command, check=True, cwd=CHECKOUT, stdout=subprocess.DEVNULL)


def _write_front_page(directory: Path, release: str) -> None:
    """Link to every file, because many web servers do not list directories."""
    items = [
        f'<li><a href="{file.relative_to(directory)}">{file.name}</a></li>'
        for file in sorted((directory / repository.PACKAGES).iterdir())
    ]
    page = FRONT_PAGE.format(release=release, key=repository.PUBLIC_KEY, files="\n".join(items))
    (directory / "index.html").write_text(page, encoding="utf-8")


if __name__ == "__main__":
    os.umask(0o022)
    try:
        main()
    except (BuildError, OSError, subprocess.CalledProcessError) as error:
        sys.exit(f"cannot build the release: {error}")
