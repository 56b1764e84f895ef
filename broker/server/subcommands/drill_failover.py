"""`python -m broker rehearse SETTINGS`: simulate a failover on a copy and report problems.

The live ledger and vault are only read. The copies are stored in a 0700 directory that is always
removed afterward. The throwaway certificate is real, but it is valid for one minute, its private
key never leaves this process's memory, and no mesh endpoint accepts it because its serial is not in
the live roster.
"""

import sys
from collections.abc import Callable
from pathlib import Path
from typing import Literal, NamedTuple

import msgspec
from msgspec.structs import replace

from broker.common.clock import boottime_ms, wall_clock_s
from broker.common.errors import LedgerDamagedError, MeshError, NoMeshError
from broker.common.runtime.exit_codes import Exit
from broker.common.runtime.paths import Paths
from broker.common.sentences import Command, Sentence, Wording
from broker.common.settings.sections import Settings
from broker.common.text import TEXT_LENGTH_MAX
from broker.common.units import UnixSeconds
from broker.server.authority.keys.vault import load_ca_key_directory, read_key_slot_secret
from broker.server.authority.signing.expiry_dates import read_ca_and_crl_expiry_dates
from broker.server.authority.signing.issue import issue_and_verify_test_certificate
from broker.server.engine.host_reports.presence import PresenceTable
from broker.server.engine.node.ledger_factory import copy_local_ledger
from broker.server.engine.node.membership import read_membership
from broker.server.engine.peers.deployed_expiries import ExpiryFinder, find_first_of_active_member
from broker.server.engine.peers.deployments import load_saved_reports
from broker.server.engine.peers.presence import load_saved_member_presence
from broker.server.ledger.ledger import Ledger
from broker.server.ledger.rows import MemberRow, MeshRow
from broker.server.rules.pki.authority import compute_sha256_fingerprint
from broker.server.rules.pki.issuer import Issuer
from broker.server.rules.pki.seal import unlock_ca_keys_with_credential_file
from broker.server.subcommands.snapshot import (
    copy_ca_key_directory,
    create_temporary_work_directory,
)
from broker.wire.authority.key_slots import UNATTENDED_SLOT_KINDS
from broker.wire.certificates.expiry_dates import ExpiryDates, find_earliest_expiry
from broker.wire.console_api import DrillCheckResult, DrillReport, build_check
from broker.wire.journal.facts import FailoverPromoted
from broker.wire.node import Membership

ACTOR = "drill"


class CheckResult(NamedTuple):
    """The result of a drill check that did not fail. A failing check raises `MeshError`."""

    state: Literal["ok", "warn", "skip"]
    detail: str
    hint: Wording = ""


def run_failover_drill(settings: Settings, paths: Paths) -> int:
    """Run the failover drill and print a `DrillReport` as JSON; exit with 1 if a step failed."""
    return run_drill(FailoverDrill, settings, paths)


def run_drill(drill_class: type[FailoverDrill], settings: Settings, paths: Paths) -> int:
    """Run a drill in a temporary directory, print its report and return the exit code."""
    with create_temporary_work_directory() as workdir:
        drill = drill_class(settings, paths, workdir)
        try:
            report = drill.run()
        finally:
            drill.close()
    sys.stdout.write(msgspec.json.encode(report).decode() + "\n")
    failed = any(step.state == "fail" for step in report.steps)
    return Exit.FAILED if failed else Exit.OK


class FailoverDrill:
    """A simulated failover on copies of the ledger and the CA key directory.

    `paths` is the live node, which is only read. The copies go into the private directory
    `workdir`.
    """

    def __init__(self, settings: Settings, paths: Paths, workdir: Path) -> None:
        self._settings = settings
        self._paths = paths
        self._workdir = workdir
        self._steps: list[DrillCheckResult] = []
        self._ledger: Ledger | None = None
        self._issuer: Issuer | None = None
        self._membership: Membership | None = None

    def run(self) -> DrillReport:
        """Run each failover check whose prerequisites passed, and return a report."""
        is_intact = self._run_check("copies", self._copy_ledger_and_ca_files) and self._run_check(
            "journal", self._check_copied_journal_is_intact
        )
        if not is_intact:
            return DrillReport(tuple(self._steps))
        self._run_check("roster", self._check_mesh_has_standby)
        report = self._build_pre_drill_report()
        # A node without a usable key cannot become primary, so skip the later checks in that case.
        if self._run_check("keys", self._check_ca_key_unlocks) and self._run_check(
            "takeover", self._simulate_promotion_to_primary
        ):
            self._run_check("certificate", self._check_ca_can_issue_certificate)
        return self._add_check_results_to_report(report)

    def _add_check_results_to_report(self, report: DrillReport) -> DrillReport:
        """Return `report` with the results of the drill checks that have run so far."""
        return msgspec.structs.replace(report, steps=tuple(self._steps))

    def close(self) -> None:
        """Close the copied ledger."""
        if self._ledger is not None:
            self._ledger.close()

    def _run_check(self, name: str, check: Callable[[], CheckResult]) -> bool:
        started_ms = boottime_ms()
        state: Literal["ok", "warn", "fail", "skip"]
        try:
            state, detail, hint = check()
        except MeshError as error:
            state = "fail"
            detail = error.detail
            hint = error.marked_hint
        elapsed_ms = boottime_ms() - started_ms
        step = build_check(
            name, state, detail[:TEXT_LENGTH_MAX], Sentence(hint).cut(TEXT_LENGTH_MAX), elapsed_ms
        )
        self._steps.append(step)
        return state != "fail"

    def _copy_ledger_and_ca_files(self) -> CheckResult:
        self._membership = read_membership(self._paths)
        if self._membership is None:
            raise NoMeshError("this host is not in a mesh", hint=Command("certmesh status"))
        size = copy_local_ledger(self._settings, self._paths, self._workdir / "ledger.db")
        files = copy_ca_key_directory(self._paths.authority, self._workdir / "ca")
        keys = f"and {files} CA files" if files else ("but no CA files, because this node has none")
        return CheckResult("ok", f"copied the ledger ({-(-size // 1024)} KiB) {keys}")

    def _check_copied_journal_is_intact(self) -> CheckResult:
        assert self._membership is not None
        self._ledger = ledger = Ledger.open(self._workdir / "ledger.db", node=self._membership.host)
        if mismatched := ledger.find_corrupt_derived_tables():
            raise LedgerDamagedError(
                f"the journal is intact, but these tables do not match it: {', '.join(mismatched)}",
                hint="stop this node; restore its ledger from a backup or a standby",
            )
        self._get_mesh_row_or_raise()
        return CheckResult("ok", f"{ledger.head.sequence} rows, hash chain and tables verified")

    def _check_mesh_has_standby(self) -> CheckResult:
        standbys = self._list_standby_hosts()
        if not standbys:
            raise NoMeshError(
                "the mesh has no standby",
                hint=Command("certmesh standby nominate HOST", on="the primary"),
            )
        return CheckResult("ok", f"standby {', '.join(standbys)}")

    def _check_ca_key_unlocks(self) -> CheckResult:
        vault = load_ca_key_directory(self._workdir / "ca")
        if vault is None:
            raise NoMeshError(
                "this host does not have the CA key",
                hint="run the drill on the primary or a standby",
            )
        pins = {
            self._get_mesh_row_or_raise().pin,
            self._get_copied_membership().pin,
            compute_sha256_fingerprint(vault.root),
        }
        if len(pins) != 1:
            raise LedgerDamagedError(
                "the root certificate does not match the pin in the ledger or the membership file"
            )
        credential = read_key_slot_secret(self._paths.ca_unlock_secret_file)
        kinds = {slot.kind for slot in vault.sealed.slots}
        if credential is None or "credential" not in kinds:
            if untested := sorted(kinds & (UNATTENDED_SLOT_KINDS - {"credential"})):
                return CheckResult(
                    "skip",
                    f"the {' or '.join(untested)} slot was not tested, because only the running "
                    "node can unlock the CA key with it",
                    Sentence(
                        t"after the next restart: {Command('certmesh status --wait unlocked')}"
                    ),
                )
            return CheckResult(
                "warn",
                "the CA key must be unlocked manually because there is no credential file",
                Sentence(t"after each start: {Command('certmesh ca unlock')}"),
            )
        opened = unlock_ca_keys_with_credential_file(vault.sealed, credential)
        self._issuer = Issuer.open(
            root=vault.root, issuing=vault.issuing, issuing_key=opened.issuing_key
        )
        return CheckResult(
            "ok",
            "the credential file unlocks the CA key, which matches the certificate and the pin",
        )

    def _simulate_promotion_to_primary(self) -> CheckResult:
        ledger = self._get_copied_ledger()
        membership = self._get_copied_membership()
        before = max(ledger.term, ledger.head.term)
        fact = FailoverPromoted(membership.member_id, membership.host, ACTOR, "rehearsed on a copy")
        ledger.begin()
        ledger.set_term(before + 1)
        ledger.append(fact, actor=ACTOR, now=wall_clock_s())
        ledger.commit()
        roles = {row.host: row.role for row in ledger.list_ca_key_holders()}
        primaries = [host for host, role in roles.items() if role == "primary"]
        if primaries != [membership.host]:
            listed = ", ".join(primaries) or "nobody"
            raise LedgerDamagedError(
                f"after the simulated failover, the ledger lists {listed} as primary"
            )
        return CheckResult("ok", f"simulated a failover from term {before} to term {ledger.term}")

    def _check_ca_can_issue_certificate(self) -> CheckResult:
        if self._issuer is None:
            return CheckResult("skip", "the drill could not unlock the CA key")
        ledger = self._get_copied_ledger()
        now = wall_clock_s()
        member = self._pick_member_for_test_certificate()
        issued = issue_and_verify_test_certificate(
            self._issuer, self._get_mesh_row_or_raise(), member, now
        )
        ledger.begin()
        ledger.append(issued, actor=ACTOR, now=now)
        ledger.commit()
        _, _, first_bad, detail = ledger.verify_chain(archived=False)
        if first_bad is not None:
            raise LedgerDamagedError(
                f"the copied journal fails verification at row {first_bad}: {detail}"
            )
        return CheckResult(
            "ok", f"issued, verified and discarded a test certificate for {member.host}"
        )

    def _build_pre_drill_report(self) -> DrillReport:
        """Return a report that describes the mesh before the drill modifies the copy."""
        ledger = self._get_copied_ledger()
        membership = self._get_copied_membership()
        primaries = [row.host for row in ledger.list_ca_key_holders() if row.role == "primary"]
        return DrillReport(
            steps=(),
            host=membership.host,
            primary=primaries[0] if primaries else "",
            standbys=self._list_standby_hosts(),
            others=max(0, ledger.member_count() - 1),
            term=ledger.term,
            sequence=ledger.head.sequence,
            survives_until=self._compute_first_member_expiry_in_ca_outage(),
        )

    def _compute_first_member_expiry_in_ca_outage(self) -> UnixSeconds | None:
        """Return the time at which the first member would stop working if the CA went offline now.

        Members are assumed to have the same CRLs as this node.
        """
        ledger = self._get_copied_ledger()
        vault = load_ca_key_directory(self._workdir / "ca")
        weakest = ledger.find_member_with_earliest_expiry()
        expiry_dates = (
            read_ca_and_crl_expiry_dates(ledger, vault.issuing, vault.root)
            if vault is not None
            else ExpiryDates()
        )
        until = weakest[0].serving_until if weakest is not None else None
        end = find_earliest_expiry(replace(expiry_dates, certificate=until))
        if end is None:
            return None
        serials = PresenceTable(load_saved_member_presence(ledger)).get_ssh_serials()
        serials.pop(self._get_copied_membership().member_id, None)  # not kept up to date
        earlier = ExpiryFinder().list_before(end.at, ledger, load_saved_reports(ledger), serials)
        first = find_first_of_active_member(ledger, earlier)
        return first[0].not_after if first else end.at

    def _list_standby_hosts(self) -> tuple[str, ...]:
        rows = self._get_copied_ledger().list_ca_key_holders()
        return tuple(row.host for row in rows if row.role == "standby")

    def _pick_member_for_test_certificate(self) -> MemberRow:
        """Pick a member for the test certificate, preferring one other than this node."""
        pairs = self._get_copied_ledger().list_members_page("", 100)
        certified = [
            row for row, certificate in pairs if row.state == "active" and certificate is not None
        ]
        others = [row for row in certified if row.host != self._get_copied_membership().host]
        if not certified:
            raise NoMeshError("no host has a certificate yet", hint=Command("certmesh status"))
        return (others or certified)[0]

    def _get_copied_ledger(self) -> Ledger:
        assert self._ledger is not None, "the journal check runs first"
        return self._ledger

    def _get_copied_membership(self) -> Membership:
        assert self._membership is not None, "the copy step runs first"
        return self._membership

    def _get_mesh_row_or_raise(self) -> MeshRow:
        mesh = self._get_copied_ledger().mesh()
        if mesh is None:
            raise NoMeshError(
                "this host has no copy of the CA", hint="run the drill on the primary or a standby"
            )
        return mesh
