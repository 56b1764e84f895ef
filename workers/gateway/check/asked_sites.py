"""Remember which lists the proxies ask for, which shows that a site is guarded by its list."""

from collections.abc import Sequence

from broker.common.clock import monotonic_ms
from broker.wire.revocation.site_lists import (
    ASKED_MAX,
    URL_LABEL_LENGTH_MAX,
    URL_LABELS_MAX,
    SiteChecks,
)

RECENT_MS = 150_000
"""Longer than the interval at which this host tests its sites, so that an idle one still counts."""


class _RecentNames:
    def __init__(self, count_max: int) -> None:
        self._count_max = count_max
        self._unreported: set[str] = set()
        self._asked_ms: dict[str, int] = {}

    def add(self, name: str) -> None:
        if len(self._unreported) < self._count_max:
            self._unreported.add(name)

    def report(self) -> tuple[str, ...]:
        now_ms = monotonic_ms()
        self._asked_ms |= dict.fromkeys(self._unreported, now_ms)
        self._unreported.clear()
        newest = sorted(self._asked_ms.items(), key=lambda item: -item[1])[: self._count_max]
        self._asked_ms = {name: at_ms for name, at_ms in newest if now_ms - at_ms < RECENT_MS}
        return tuple(sorted(self._asked_ms))


class AskedSites:
    """The services and the holders that were named in a recent check."""

    def __init__(self) -> None:
        self._services = _RecentNames(ASKED_MAX)
        self._labels = _RecentNames(URL_LABELS_MAX)

    def add(self, service: str) -> None:
        self._services.add(service)

    def add_labels(self, labels: Sequence[str]) -> None:
        for label in labels[:URL_LABELS_MAX]:
            if label.isascii() and label.isprintable() and 0 < len(label) <= URL_LABEL_LENGTH_MAX:
                self._labels.add(label)

    def report(self, bundle_version: tuple[int, int]) -> SiteChecks | None:
        report = SiteChecks(*bundle_version, self._services.report(), labels=self._labels.report())
        return report if report.asked or report.labels else None
