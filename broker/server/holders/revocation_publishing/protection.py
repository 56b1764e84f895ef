"""Judge the protection of a host's sites from its reports. Every view shows this verdict."""

from collections.abc import Sequence
from contextlib import suppress
from functools import lru_cache
from typing import NamedTuple

from broker.common.settings.probe_target import parse_tls_probe_target
from broker.wire.certificates.deployments import HostReport
from broker.wire.people.sites import Caveat, SiteState
from broker.wire.revocation.site_lists import SiteChecks
from broker.wire.revocation.site_reports import ADMITTING, FAILING, PASSED


class Protection(NamedTuple):
    state: SiteState
    caveats: tuple[Caveat, ...] = ()


class HostSites(NamedTuple):
    """What is known about one host's sites.

    Attributes:
        checks: What its check last reported, or None if no proxy asks it for a list.
        current: The term and sequence of the trust bundle that it should have.
        stored: Those of the bundle on its disk.
    """

    report: HostReport
    checks: SiteChecks | None
    is_online: bool
    current: tuple[int, int]
    stored: tuple[int, int]

    @property
    def is_open(self) -> bool:
        return self._admits_revoked or bool(self.report.inspection.openings)

    @property
    def is_verified(self) -> bool:
        """Whether every site has refused a revoked certificate since the last change."""
        tests = self.report.site_tests
        if tests is None or tests.version != self.current or self.report.is_stalled:
            return False
        return set(tests.results.values()) == {PASSED}

    def list_caveats(self) -> tuple[Caveat, ...]:
        """Return those that concern a revoked certificate, whichever site it goes to."""
        applies = {
            Caveat.UNSTORED: self._is_unstored,
            Caveat.TESTING: self._is_testing,
            Caveat.CLOSING: bool(self.checks and self.checks.closing),
            Caveat.UNCLOSABLE: bool(self.checks and self.checks.unclosable),
        }
        return tuple(caveat for caveat, is_true in applies.items() if is_true)

    def has_way_around(self, service: str, names: Sequence[str]) -> bool:
        """A site without a test of its own may be the one that admits a revoked certificate."""
        results = self._list_results(names)
        admits_revoked = ADMITTING in results if results else self._admits_revoked
        return admits_revoked or self.report.inspection.is_open(service)

    def judge(self, service: str, names: Sequence[str], *, is_unlisted: bool = False) -> Protection:
        """Judge a service's list. It `is_unlisted` if its site was last written without one."""
        state, caveats = self._judge_state(service, names, is_unlisted=is_unlisted)
        inspection = self.report.inspection
        if service in inspection.exposed:
            caveats += (Caveat.EXPOSED,)
        if service not in inspection.inspected and not inspection.is_open(service):
            caveats += (Caveat.UNINSPECTED,)
        if self.checks is not None and service in self.checks.unclosable:
            caveats += (Caveat.UNCLOSABLE,)
        return Protection(state, caveats)

    def _judge_state(self, service: str, names: Sequence[str], *, is_unlisted: bool) -> Protection:
        checks = self.checks
        if not self.is_online:
            return Protection("away")
        if self.has_way_around(service, names):
            return Protection("bypassed")
        results = self._list_results(names)
        if checks is None or service not in checks.asked or is_unlisted or FAILING in results:
            return Protection("unchecked")
        if self._is_unstored:
            return Protection("away", (Caveat.UNSTORED,))
        # The bundle that the check has loaded counts, because a new CRL alone changes no list.
        if (checks.term, checks.bundle_sequence) != self.current:
            return Protection("lacking")
        if service in checks.closing:
            return Protection("lacking", (Caveat.CLOSING,))
        if self._is_testing:
            return Protection("lacking", (Caveat.TESTING,))
        is_tested = results == {PASSED} and not self.report.is_stalled
        return Protection("enforced", () if is_tested else (Caveat.UNTESTED,))

    @property
    def _admits_revoked(self) -> bool:
        tests = self.report.site_tests
        return ADMITTING in tests.results.values() if tests else self.report.has_open_site

    @property
    def _is_testing(self) -> bool:
        tests = self.report.site_tests
        return tests is not None and tests.version != self.current and not self.report.is_stalled

    @property
    def _is_unstored(self) -> bool:
        loaded = (self.checks.term, self.checks.bundle_sequence) if self.checks else (0, 0)
        return self.report.has_unstored_bundle or loaded > self.stored

    def _list_results(self, names: Sequence[str]) -> set[str]:
        tests = self.report.site_tests
        results = tests.results.items() if tests else ()
        return {result for url, result in results if is_served_by(url, names)}


@lru_cache(maxsize=1024)
def _parse_host(url: str) -> str:
    with suppress(ValueError):  # a host's report is not validated
        return parse_tls_probe_target(url).host
    return ""


def is_served_by(url: str, names: Sequence[str]) -> bool:
    """Return whether an entry of `check.sites` has one of a service's names."""
    host = _parse_host(url)
    return host in names or f"*.{host.partition('.')[2]}" in names
