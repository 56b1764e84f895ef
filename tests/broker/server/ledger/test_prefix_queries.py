"""The queries that select node-local rows by part of their key work on both backends."""

from pathlib import Path

from broker.server.ledger.local.notifications import AlertRow
from tests.support.ledger.fact_builders import NOW
from tests.support.ledger.ledger_helpers import both_backends, open_test_ledger

pytestmark = both_backends


def test_local_values_are_listed_by_prefix_and_deleted(home: Path) -> None:
    ledger = open_test_ledger(home)
    for key in ("report.a1", "report.b2", "reporter"):
        ledger.set_local_value(key, key.encode())
    ledger.delete_local_value("report.b2")
    assert ledger.list_local_values("report.") == {"a1": b"report.a1"}
    ledger.close()


def test_alerts_about_own_services_count_as_about_this_node(home: Path) -> None:
    ledger = open_test_ledger(home)
    for about in ("a1", "service:a1:wiki", "service:b2:wiki"):
        ledger.save_alert(AlertRow("hook.failed", about, "nas", NOW, 0, "", "", told=False))
    assert ledger.count_unsent_alerts_not_about_this_node("a1") == 1
    ledger.delete_unsent_alerts_not_about_this_node("a1")
    assert [row.about for row in ledger.list_alerts_by_subject_prefix("service:")] == [
        "service:a1:wiki"
    ]
    ledger.close()
