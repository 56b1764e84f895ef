"""`python -m broker rehearse-expiry SETTINGS`: test last-minute renewals on a copy.

A renewal that is due in three weeks may already be bound to fail, because the policy no longer
allows a name or the CA expires first. Each member's next certificate is signed as of the moment its
current one expires, verified as a peer would verify it, and discarded.
"""

from collections.abc import Iterator
from typing import override

from broker.common.clock import wall_clock_s
from broker.common.display.formatting import format_count
from broker.common.duration import format_duration_floor
from broker.common.errors import CertificateExpiredError, KeyRejectedError, MeshError, NoMeshError
from broker.common.runtime.paths import Paths
from broker.common.sentences import Command, Sentence
from broker.common.settings.sections import Settings
from broker.common.units import UnixSeconds
from broker.server.authority.signing.issue import issue_and_verify_test_certificate
from broker.server.engine.peers.deployments import load_saved_reports
from broker.server.ledger.rows import CertificateRow, MemberRow
from broker.server.rules.policy import expired_grace
from broker.server.rules.policy.rules import find_disallowed_sans
from broker.server.subcommands.drill_failover import CheckResult, FailoverDrill, run_drill
from broker.wire.console_api import DrillReport

PAGE_SIZE = 200
MEMBERS_MAX = 2000
"""Maximum members tested.

More would take minutes, and this is enough to reveal a policy or CA problem.
"""
FAILURES_LISTED_MAX = 5


def run_expiry_drill(settings: Settings, paths: Paths) -> int:
    """Run the expiry drill and print a `DrillReport` as JSON; exit with 1 if a step failed."""
    return run_drill(RenewalAtExpiryDrill, settings, paths)


def _require_no_failures(failures: list[str], count: int) -> None:
    if failures:
        listed = "; ".join(failures[:FAILURES_LISTED_MAX])
        raise KeyRejectedError(
            f"{len(failures)} of {count} could not renew: {listed}",
            hint=t"{Command('certmesh ca policy show')}; {Command('certmesh ca rollover status')}",
        )


class RenewalAtExpiryDrill(FailoverDrill):
    """A drill that checks whether each certificate can be renewed on its last day."""

    @override
    def run(self) -> DrillReport:
        """Run each expiry check whose prerequisites passed, and return a report."""
        if not (
            self._run_check("copies", self._copy_ledger_and_ca_files)
            and self._run_check("journal", self._check_copied_journal_is_intact)
        ):
            return DrillReport(tuple(self._steps))
        report = self._build_pre_drill_report()
        if self._run_check("keys", self._check_ca_key_unlocks):
            self._run_check("last day", self._check_certs_renewable_on_expiry_day)
        self._run_check("services", self._check_services)
        self._run_check("day after", self._check_expired_certs_can_be_renewed)
        return self._add_check_results_to_report(report)

    def _check_certs_renewable_on_expiry_day(self) -> CheckResult:
        """Check that each member's certificate could still be renewed on the day it expires."""
        if self._issuer is None:
            return CheckResult("skip", "the drill could not unlock the CA key")
        failures = []
        count = 0
        for member, certificate in self._iter_members_with_certificates():
            count += 1
            try:
                self._simulate_renewal_at_expiry(member, certificate)
            except MeshError as error:
                failures.append(f"{member.host}: {error.detail}")
        if not count:
            raise NoMeshError("no host has a certificate yet", hint=Command("certmesh status"))
        _require_no_failures(failures, count)
        return CheckResult(
            "ok",
            f"test renewals at expiry succeeded for {format_count(count, 'host')}; the "
            "certificates were discarded",
        )

    def _check_services(self) -> CheckResult:
        """Check the grant and the names of each service. SSH uses the names of its member."""
        ledger = self._get_copied_ledger()
        mesh = self._get_mesh_row_or_raise()
        deployed = load_saved_reports(ledger).list_deployed_serials()
        failures = []
        count = 0
        for member_id, label in sorted({*ledger.list_granted_services(), *deployed}):
            member = ledger.member(member_id)
            guest = ledger.find_service(member_id, label)
            if member is None or member.state != "active":
                continue
            count += 1
            if guest is None:
                failures.append(f"{label}@{member.host}: it has no grant")
            elif disallowed := find_disallowed_sans(mesh.policy, mesh.domain, guest.names):
                failures.append(f"{guest.label}: the policy does not allow {', '.join(disallowed)}")
            elif self._issuer and any(
                row.not_after >= self._issuer.not_after
                for row in ledger.guest_certificates(guest.guest_id, 1)
            ):
                failures.append(f"{guest.label}: the CA certificate will have expired by then")
        _require_no_failures(failures, count)
        return CheckResult(
            "ok", f"the grants and the policy cover {format_count(count, 'service')}"
        )

    def _simulate_renewal_at_expiry(self, member: MemberRow, certificate: CertificateRow) -> None:
        """Sign a throwaway renewal for a member as of its certificate's expiry.

        Raises:
            MeshError: The renewal would fail.
        """
        assert self._issuer is not None
        mesh = self._get_mesh_row_or_raise()
        expires_at = max(certificate.not_after, wall_clock_s())
        if disallowed := find_disallowed_sans(mesh.policy, mesh.domain, member.sans):
            raise KeyRejectedError(f"the policy does not allow {', '.join(disallowed)}")
        if expires_at >= self._issuer.not_after:
            raise CertificateExpiredError("the CA certificate will have expired by then")
        issue_and_verify_test_certificate(self._issuer, mesh, member, UnixSeconds(expires_at))

    def _check_expired_certs_can_be_renewed(self) -> CheckResult:
        """Warn if the policy has no grace period for renewing already expired certificates."""
        policy = self._get_mesh_row_or_raise().policy
        if grace_s := policy.expired_grace_s:
            return CheckResult(
                "ok",
                "a host whose certificate has expired can still renew with its "
                f"old key for {format_duration_floor(grace_s)}",
            )
        return CheckResult(
            "warn",
            "a host that is offline when its certificate expires must be re-enrolled manually",
            Sentence(
                t"allow late renewals: {expired_grace.suggest_command(policy, 0)}; or re-enroll "
                t"it: {Command('certmesh invite create HOST --rejoin')}"
            ),
        )

    def _iter_members_with_certificates(self) -> Iterator[tuple[MemberRow, CertificateRow]]:
        after = ""
        remaining = MEMBERS_MAX
        while remaining > 0 and (
            page := self._get_copied_ledger().list_members_page(after, PAGE_SIZE)
        ):
            for member, certificate in page:
                if member.state == "active" and certificate is not None:
                    yield member, certificate
            after = page[-1][0].host
            remaining = remaining - len(page)
