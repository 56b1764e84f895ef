"""Build packages that contain their own Python, and print their paths."""

import argparse
import os
import subprocess
import sys
from pathlib import Path

from contrib.packages import build, targets


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("directory", type=Path, help="where the packages go")
    parser.add_argument("formats", nargs="+", choices=build.FORMATS)
    parser.add_argument("--arch", nargs="*", choices=targets.TARGETS, help="default: this host's")
    parser.add_argument("--revision", type=int, default=1)
    options = parser.parse_args()
    build.check(options.formats, options.revision)
    architectures = options.arch or [targets.find_native().name]
    for file in build.pack_all(options.directory, options.formats, architectures, options.revision):
        print(file, flush=True)


if __name__ == "__main__":
    os.umask(0o022)
    try:
        main()
    except (targets.BuildError, subprocess.CalledProcessError) as error:
        sys.exit(f"cannot build the package: {error}")
