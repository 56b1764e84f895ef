"""Follow `[check] sites` in the settings file, so that a new site restarts no worker."""

from contextlib import suppress

from broker.common.deploy.sites import Site
from broker.common.errors import MeshError
from broker.common.runtime.paths import Paths
from broker.common.settings.loading import load_settings
from broker.common.settings.probe_target import parse_tls_probe_target
from broker.common.settings.sections import Settings


class CheckedSites:
    """The last valid settings, and the labels of the sites in them."""

    def __init__(self, paths: Paths, settings: Settings) -> None:
        self._file = paths.settings
        self._stamp = (0, 0)
        self.settings = settings
        self.labels = _list_labels(settings)

    def refresh(self) -> None:
        with suppress(OSError, MeshError):  # the broker reports a file that is invalid
            status = self._file.stat()
            if (stamp := (status.st_ino, status.st_ctime_ns)) != self._stamp:
                self.settings = load_settings(self._file)
                self.labels = _list_labels(self.settings)
                self._stamp = stamp


def _list_labels(settings: Settings) -> frozenset[str]:
    targets = map(parse_tls_probe_target, settings.check.sites)
    return frozenset(Site(target.host, target.port).label for target in targets)
