"""The packaged host of the tests, for benchmarks of commands that change a proxy."""

import os
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from types import SimpleNamespace

from tests.system.packaging import backend_host
from tests.system.packaging.deployment_site import Site
from tests.system.packaging.proxy_host import ProxyHost


@contextmanager
def boot(set_up: Callable[..., None] = Site.set_up) -> Iterator[ProxyHost]:
    if os.geteuid():
        raise RuntimeError("a packaged host needs root")
    with tempfile.TemporaryDirectory(prefix="cm-sites-") as directory:
        factory = SimpleNamespace(mktemp=lambda _: Path(tempfile.mkdtemp(dir=directory)))
        with backend_host.boot(factory, set_up=set_up) as host:
            yield host


def time_cpu_s(host: ProxyHost, line: str) -> float:
    """Return the CPU time of a command and its children, whatever its exit status."""
    done = host.run(f"bash -c 'TIMEFORMAT=\"%U %S\"; time {line} >/dev/null 2>&1; true'")
    return sum(map(float, done.stderr.split()))
