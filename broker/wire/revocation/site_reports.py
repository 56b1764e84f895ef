"""What a host reports about its sites: the last test of each, and the last inspection.

Both are cut to a size that a heartbeat can carry. A cut loses good news, but never an opening.
"""

from collections.abc import Iterator, Mapping
from typing import Annotated

import msgspec
from msgspec import Meta
from msgspec.structs import replace

from broker.common.text import truncate
from broker.wire import ids
from broker.wire.base import Body
from broker.wire.revocation.site_findings import OPENINGS

SITES_MAX = 200
FAULTS_MAX = 24
TESTS_BYTES_MAX = 8_192
INSPECTION_BYTES_MAX = 16_384
REPORT_BYTES_MAX = TESTS_BYTES_MAX + INSPECTION_BYTES_MAX + 256
SERVICES_KEPT = 3
Services = Annotated[tuple[ids.Text, ...], Meta(max_length=SITES_MAX)]

ADMITTING = "admitting"
FAILING = "failing"
UNTESTED = "untested"
PASSED = "passed"
RESULTS = (ADMITTING, FAILING, UNTESTED, PASSED)
"""What a site did with a revoked certificate, worst first. See `checks.ReportSites`."""


class SiteTests(Body, frozen=True):
    """The results by entry of `check.sites`, and the trust bundle that the host had before them."""

    term: ids.Term
    bundle_sequence: ids.Sequence
    results: Annotated[dict[ids.Text, ids.Text], Meta(max_length=SITES_MAX)]

    @property
    def version(self) -> tuple[int, int]:
        return self.term, self.bundle_sequence


class SiteFault(Body, frozen=True, omit_defaults=True):
    """One or more `SiteFinding`s with the same code, in the words of the first.

    `services` are those that they name. If it `is_cut`, they may be about any site of the host.
    `others` counts the findings whose cure is another one.
    """

    code: ids.Text
    services: Services
    detail: ids.Text
    advice: ids.Text = ""
    command: ids.Text = ""
    others: ids.Count = 0
    is_cut: bool = False


class InspectionReport(Body, frozen=True, omit_defaults=True):
    """The services whose sites were inspected, those with `--backend-exposed`, and the faults.

    The sites in `public` were seen to serve a certificate that needs no root of the mesh.
    """

    inspected: Services = ()
    exposed: Services = ()
    faults: Annotated[tuple[SiteFault, ...], Meta(max_length=FAULTS_MAX)] = ()
    public: Services = ()

    @property
    def openings(self) -> tuple[SiteFault, ...]:
        return tuple(fault for fault in self.faults if fault.code in OPENINGS)

    def list_openings(self, service: str) -> tuple[SiteFault, ...]:
        return tuple(fault for fault in self.openings if fault.is_cut or service in fault.services)

    def is_open(self, service: str) -> bool:
        return bool(self.list_openings(service))


def fit_results(results: Mapping[str, str]) -> dict[str, str]:
    """Keep the worst results that fit."""
    kept: dict[str, str] = {}
    size_bytes = 0
    for site, result in sorted(results.items(), key=lambda item: RESULTS.index(item[1])):
        size_bytes += len(msgspec.json.encode((site, result)))
        if kept and (size_bytes > TESTS_BYTES_MAX or len(kept) == SITES_MAX):
            break
        kept[site] = result
    return kept


def fit_inspection(report: InspectionReport) -> InspectionReport:
    """Return the most complete form of a report that fits."""
    for shorter in _iter_shorter_forms(report):
        if len(msgspec.json.encode(shorter)) <= INSPECTION_BYTES_MAX:
            break
    return shorter


def _iter_shorter_forms(report: InspectionReport) -> Iterator[InspectionReport]:
    yield report
    report = replace(report, faults=tuple(_shorten(fault, 200) for fault in report.faults))
    yield report
    report = replace(report, inspected=(), public=())
    yield report
    report = replace(report, faults=tuple(map(_cut_services, report.faults)))
    yield report
    report = replace(report, faults=tuple(_shorten(fault, 24) for fault in report.faults))
    yield report
    yield replace(report, exposed=())


def _shorten(fault: SiteFault, length: int) -> SiteFault:
    """Half a remedy could do harm, so a long one is left to `doctor`."""
    if len(fault.advice) + len(fault.command) > length:
        fault = replace(fault, advice="", command="")
    return replace(fault, detail=truncate(fault.detail, length))


def _cut_services(fault: SiteFault) -> SiteFault:
    if len(fault.services) <= SERVICES_KEPT:
        return fault
    return replace(fault, services=fault.services[:SERVICES_KEPT], is_cut=True)
