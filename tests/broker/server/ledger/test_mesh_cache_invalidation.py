"""`Ledger.mesh_state_cache_key` changes whenever cached mesh state may have changed.

That state is the mesh record, the CA key holders, the member count and the CA rollover.
"""

from pathlib import Path

from broker.server.ledger.ledger import Ledger
from broker.wire.journal import facts
from broker.wire.journal.facts import AnyFact
from tests.support.ledger.fact_builders import (
    NOW,
    certificate_issued,
    certificate_renewed,
    make_failover_promoted_record,
    make_member_revoked_record,
    member_joined,
    mesh_created,
)
from tests.support.ledger.ledger_helpers import open_test_ledger, write

HISTORY: tuple[AnyFact, ...] = (
    mesh_created(),
    member_joined("web1", "a1"),
    certificate_issued("a1", "01"),
    certificate_renewed("a1", "02", "01"),
    facts.StandbyNominated("a1", "web1"),
    facts.StandbyReady("a1", "web1"),
    certificate_renewed("a1", "03", "02"),
    facts.EnrollmentClosed(),
    make_failover_promoted_record("a1"),
    member_joined("web2", "b2"),
    make_member_revoked_record("b2", "web2"),
)


def test_cached_mesh_state_changes_only_when_its_cache_key_changes(home: Path) -> None:
    ledger = open_test_ledger(home)
    ledger.begin()
    unchanged = 0
    for fact in HISTORY:
        before, seen = ledger.mesh_state_cache_key, _read_cacheable_mesh_state(ledger)
        ledger.append(fact, actor="test", now=NOW)
        if ledger.mesh_state_cache_key == before:
            assert _read_cacheable_mesh_state(ledger) == seen, fact
            unchanged += 1
    assert unchanged == 2, "renewals must not invalidate the cache"
    ledger.commit()
    ledger.close()


def test_mesh_cache_key_from_a_rolled_back_transaction_is_never_reused(home: Path) -> None:
    ledger = open_test_ledger(home)
    write(ledger, mesh_created(), member_joined("web1", "a1"), certificate_issued("a1", "01"))
    ledger.begin()
    ledger.append(member_joined("web2", "b2"), actor="test", now=NOW)
    ledger.append(certificate_renewed("a1", "02", "01"), actor="test", now=NOW)
    lost = ledger.mesh_state_cache_key
    ledger.rollback()
    assert ledger.mesh_state_cache_key != lost
    write(ledger, certificate_renewed("a1", "02", "01"))
    assert ledger.mesh_state_cache_key != lost
    ledger.close()


def _read_cacheable_mesh_state(ledger: Ledger) -> object:
    holders = [(row.host, row.endpoint) for row in ledger.list_ca_key_holders()]
    return ledger.mesh(), holders, ledger.member_count(), ledger.rollover()
