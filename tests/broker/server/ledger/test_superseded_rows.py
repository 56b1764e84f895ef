"""Replaying the journal without its superseded entries produces the same derived tables."""

import sqlite3
from collections.abc import Callable, Iterable
from contextlib import closing
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from broker.common.units import UnixSeconds
from broker.server.ledger.journal.superseded_rows import find_superseded_rows
from broker.server.ledger.projections import projection
from broker.server.ledger.sql_common import JournalRowContext
from broker.server.ledger.tables import recreate_derived_tables
from broker.wire.codec import encode_journal_record
from broker.wire.ids import ServedState
from broker.wire.journal import facts
from broker.wire.journal.facts import AnyFact
from tests.support.ledger.fact_builders import (
    DAY_S,
    NOW,
    any_fact,
    certificate_issued,
    certificate_renewed,
    endpoint,
    make_member_renamed_record,
    make_member_revoked_record,
    make_merged_record,
    member_joined,
    mesh_created,
)

Row = tuple[int, int, AnyFact]
HOSTS = {"a1": "db", "a2": "mail"}


class CertificateJournalBuilder:
    """Builds a journal of certificate events for two hosts."""

    def __init__(self) -> None:
        self.at = NOW
        self.rows: list[Row] = []
        self.held = {member_id: [f"f{member_id}"] for member_id in HOSTS}
        self.write(mesh_created())
        for member_id, host in HOSTS.items():
            self.write(member_joined(host, member_id))
            self.write(certificate_issued(member_id, f"f{member_id}"))

    def write(self, fact: AnyFact) -> None:
        """Append `fact` at the current time."""
        self.rows.append((len(self.rows) + 1, self.at, fact))

    def renew(self, member_id: str, days: int) -> None:
        """Issue a certificate that is valid for `days` days."""
        self.write(self._make_next_renewal_record(member_id, days, self.at - 300))

    def renew_early(self, member_id: str, days: int) -> None:
        """Issue a certificate that is due for renewal immediately."""
        self.write(
            replace(
                self._make_next_renewal_record(member_id, days, self.at - 300),
                renew_at=UnixSeconds(NOW),
            )
        )

    def renew_on_former_primary(self, member_id: str, days: int) -> None:
        """Append a certificate issued by a former primary, as a split-brain merge does."""
        fact = self._make_next_renewal_record(member_id, days, self.at - days * DAY_S // 2)
        self.write(make_merged_record(fact, 1, 1000 + len(self.rows)))

    def report_served(self, member_id: str, days: int) -> None:
        """Report the newest certificate as served or installed."""
        state: ServedState = "served" if days % 2 else "installed"
        self.write(
            facts.CertificateDeploymentReported(member_id, self.held[member_id][-1], state, "")
        )

    def report_previous_served(self, member_id: str, _days: int) -> None:
        """Report that the previous certificate is still being served."""
        self.write(
            facts.CertificateDeploymentReported(
                member_id, self.held[member_id][-2:][0], "served", ""
            )
        )

    def fail(self, member_id: str, _days: int) -> None:
        """Report a failed hook followed by a failed renewal."""
        self.write(
            facts.CertificateDeploymentReported(
                member_id, self.held[member_id][-1], "failed", "hook"
            )
        )
        self.write(facts.RenewalFailed(member_id, "timeout"))

    def rename(self, member_id: str, days: int) -> None:
        """Rename the member."""
        self.write(make_member_renamed_record(member_id, HOSTS[member_id], f"h{days}"))

    def revoke(self, member_id: str, days: int) -> None:
        """Change the member's ports, after revoking it if `days` is 1."""
        if days == 1:
            self.write(make_member_revoked_record(member_id, HOSTS[member_id]))
        self.write(
            facts.MemberEndpointOrKeyChanged(member_id, endpoint(HOSTS[member_id], 1024 + days))
        )

    def _make_next_renewal_record(
        self, member_id: str, days: int, begins: int
    ) -> facts.CertificateRenewed:
        serial = f"{len(self.rows):06x}"
        self.held[member_id].append(serial)
        ends, due = begins + days * DAY_S, begins + days * DAY_S * 2 // 3
        fact = certificate_renewed(member_id, serial, "00", begins)
        return replace(fact, not_after=UnixSeconds(ends), renew_at=UnixSeconds(due))


COMMON_EVENTS: tuple[Callable[[CertificateJournalBuilder, str, int], None], ...] = (
    CertificateJournalBuilder.renew,
    CertificateJournalBuilder.report_served,
)
RARE_EVENTS = (
    *(
        CertificateJournalBuilder.renew_early,
        CertificateJournalBuilder.renew_on_former_primary,
        CertificateJournalBuilder.report_previous_served,
    ),
    *(
        CertificateJournalBuilder.fail,
        CertificateJournalBuilder.rename,
        CertificateJournalBuilder.revoke,
    ),
)
step = st.tuples(
    st.sampled_from((*COMMON_EVENTS * 5, *RARE_EVENTS)),
    st.sampled_from(tuple(HOSTS)),
    st.sampled_from((1, 2, 10, 30)),
    st.integers(-2 * DAY_S, 9 * DAY_S),
)


def _replay_journal(rows: Iterable[Row]) -> tuple[dict[str, list[tuple[Any, ...]]], list[Row]]:
    """Replay journal entries. Return the derived tables and the entries that applied cleanly."""
    applied = []
    with closing(sqlite3.connect(":memory:", isolation_level=None)) as database:
        recreate_derived_tables(database)
        for row in rows:
            try:
                projection.apply_record_to_derived_tables(
                    database, row[2], JournalRowContext(row[0], row[1], 1, "atlas", "ab")
                )
            except sqlite3.IntegrityError:
                continue
            applied.append(row)
        return projection.dump_derived_tables(database), applied


def _drop_superseded_rows(rows: list[Row]) -> list[Row]:
    superseded = set(
        find_superseded_rows((number, at, encode_journal_record(fact)) for number, at, fact in rows)
    )
    return [row for row in rows if row[0] not in superseded]


def _assert_same_derived_tables(rows: list[Row], first: int) -> None:
    """Assert that removing superseded entries in two passes leaves the tables unchanged."""
    tables, applied = _replay_journal(rows)
    early = _drop_superseded_rows(applied[:first])
    for kept in ([*early, *applied[first:]], _drop_superseded_rows([*early, *applied[first:]])):
        assert _replay_journal(kept) == (tables, kept)


@pytest.mark.long
@given(st.lists(step, min_size=10, max_size=60), st.integers(0, 60))
def test_removing_superseded_renewals_preserves_the_derived_tables(
    steps: list[tuple[Callable[[CertificateJournalBuilder, str, int], None], str, int, int]],
    first: int,
) -> None:
    history = CertificateJournalBuilder()
    for event, member_id, days, later in steps:
        history.at = UnixSeconds(max(NOW, history.at + later))
        event(history, member_id, days)
    _assert_same_derived_tables(history.rows, first)


@pytest.mark.long
@given(st.lists(any_fact, max_size=40), st.integers(0, 40))
def test_removing_superseded_entries_from_any_journal_preserves_the_derived_tables(
    generated: list[AnyFact], first: int
) -> None:
    rows = [(number, NOW + number * DAY_S, fact) for number, fact in enumerate(generated, 1)]
    _assert_same_derived_tables(rows, first)


def test_journal_trimming_does_not_revive_a_certificate_pruned_while_clock_was_ahead() -> None:
    history = CertificateJournalBuilder()
    for day, issue in (
        (4, CertificateJournalBuilder.renew),
        (10, CertificateJournalBuilder.renew_early),
        (1, CertificateJournalBuilder.renew),
    ):
        history.at = UnixSeconds(NOW + day * DAY_S)
        issue(history, "a1", 1)
        if day != 4:
            history.report_served("a1", 1)
    _assert_same_derived_tables(history.rows, len(history.rows))


def test_journal_trimming_keeps_a_former_primarys_certificate_that_replaced_older_ones() -> None:
    """Trimming keeps a merged certificate entry if only that entry displaces older certificates.

    The certificate issued next starts one second earlier, so it would not replace them.
    """
    history = CertificateJournalBuilder()
    history.renew("a1", 1)
    history.at = UnixSeconds(NOW + DAY_S * 3 // 2 - 299)
    history.renew_on_former_primary("a1", 1)
    history.report_served("a1", 1)
    history.at = UnixSeconds(NOW + DAY_S)
    history.renew("a1", 1)
    history.report_served("a1", 1)
    _assert_same_derived_tables(history.rows, 0)


def test_journal_of_healthy_hosts_trims_to_a_constant_number_of_entries() -> None:
    history = CertificateJournalBuilder()
    for _ in range(300):
        history.at = UnixSeconds(history.at + DAY_S)
        for member_id in HOSTS:
            history.renew(member_id, 2)
            history.report_served(member_id, 1)
    assert len(history.rows) == 1205
    assert len(_drop_superseded_rows(history.rows)) == 13
