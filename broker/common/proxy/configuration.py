"""What a site needs from a proxy's configuration, whichever program it is for."""

import os
import re
import shutil
from abc import ABC, abstractmethod
from collections.abc import Container, Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import mkdtemp
from typing import NamedTuple

from broker.common.errors import ConflictError
from broker.common.proxy.process import Proxy, ProxyError
from broker.common.proxy.site_records import Bypass, SiteRecord, Trial
from broker.common.proxy.templates import Site


class Route(NamedTuple):
    """A name that the proxy serves on a port. An empty name stands for all unlisted ones."""

    name: str
    port: int
    is_tls: bool


class Forwarder(NamedTuple):
    """A site that other machines can reach, where it passes requests, and whose lists it asks."""

    name: str
    backends: tuple[str, ...]
    lists: set[str]


def _normalize(backend: str) -> str:
    """Spell the loopback address, and the default port, in one way."""
    address = backend.lower() if re.search(r":[0-9]+$", backend) else f"{backend.lower()}:80"
    loopback = r"^(|localhost(\.localdomain|\.)?|ip6-localhost|0\.0\.0\.0|\[::1?\]):(?=[0-9]+$)"
    return re.sub(loopback, "127.0.0.1:", address)


class Configuration(ABC):
    """A proxy's configuration on disk. Creating one raises `ProxyError` if that is invalid."""

    def __init__(self, proxy: Proxy) -> None:
        self.proxy = proxy

    @abstractmethod
    def choose_file(self, label: str) -> Path:
        """Return where this host keeps a service's site."""

    @abstractmethod
    def find_missing_include(self) -> str:
        """Return the line that a container's configuration lacks for the sites, or ""."""

    @abstractmethod
    def list_routes(self) -> set[Route]: ...

    @abstractmethod
    def list_forwarders(self) -> Iterator[Forwarder]: ...

    def find_forwarders(self, backend: str) -> list[Forwarder]:
        """Return the sites that pass requests to this application."""
        wanted = _normalize(backend)
        return [one for one in self.list_forwarders() if wanted in map(_normalize, one.backends)]

    def iter_bypasses(self, site: SiteRecord, replaced: Container[str] = ()) -> Iterator[Bypass]:
        """Yield the ways around a site's list, except in sites for the `replaced` names."""
        found = {
            one.name for one in self.find_forwarders(site.backend) if site.label not in one.lists
        }
        if others := sorted(name for name in found if name not in replaced):
            yield Bypass(
                f"{site.proxy} also passes {', '.join(others)} to {site.backend}, where a client "
                f"avoids the list of {site.label}",
                "remove what passes those requests, and reload the proxy",
            )

    @abstractmethod
    def mentions(self, text: str) -> bool: ...

    @abstractmethod
    def require_safe_reload(self) -> None:
        """Refuse if a reload would lose something that the proxy serves now."""

    @abstractmethod
    def plan(self, site: Site, file: Path, own_names: tuple[str, ...]) -> Trial:
        """Return the change that gives the proxy this site. `file` has `own_names` now.

        Raises:
            ConflictError: The site would take something from another one.
        """

    @abstractmethod
    def rehearse(self, file: Path, trial: Trial) -> None:
        """Have the proxy test the change on a copy, and raise `ProxyError` if it objects.

        A file that is invalid for only a moment would stop all sites after a power cut.
        """

    def _test_copy(self, main: Path, changed: str, unchanged: str, *check: str) -> None:
        """Run `check` with a replacement for the main file. Ignore what the copy itself breaks."""
        with self._mirror(main) as (copy, seen):
            copy.write_text(changed, encoding="utf-8")
            os.chown(copy, self.proxy.program.uid, self.proxy.program.gid)
            try:
                self.proxy.run(*check, seen)
            except ProxyError as error:
                copy.write_text(unchanged, encoding="utf-8")
                try:
                    self.proxy.run(*check, seen)
                except ProxyError:
                    return
                raise error from None

    @contextmanager
    def _mirror(self, main: Path) -> Iterator[tuple[Path, str]]:
        """Yield a file beside links to the neighbors of `main`, and where the proxy sees it."""
        proxy = self.proxy
        parent = proxy.shared_directory if proxy.container else Path("/run")
        for stale in parent.glob(".certmesh-trial-*"):
            shutil.rmtree(stale, ignore_errors=True)
        directory = Path(mkdtemp(prefix=".certmesh-trial-", dir=parent))
        try:
            for neighbor in proxy.locate(main.parent).iterdir():
                if neighbor.name != main.name:
                    (directory / neighbor.name).symlink_to(main.parent / neighbor.name)
            (directory / main.name).touch(0o600)
            directory.chmod(0o711)
            yield directory / main.name, f"{proxy.translate(directory)}/{main.name}"
        finally:
            shutil.rmtree(directory, ignore_errors=True)

    def _build_name_error(self, name: str, where: str) -> ConflictError:
        return ConflictError(
            f"{self.proxy.title} already has a site for {name}{where}; nothing was changed",
            hint="choose another name with --name, or take this one out of that site",
        )

    def _require_free_port(self, port: int) -> None:
        if self.proxy.is_port_taken(port):
            raise ConflictError(
                f"{self.proxy.title} needs port {port}, which another program has; nothing was "
                "changed",
                hint=f"see which with sudo ss -ltnp sport = {port}; if it is a proxy in a "
                "container, use --container NAME",
            )
