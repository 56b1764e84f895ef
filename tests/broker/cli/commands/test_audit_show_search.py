"""`audit show --search` against a real broker."""

import pytest

from broker.wire.journal.facts import AuthorityLocked
from workers.console import audit_search

pytestmark = pytest.mark.long


def test_search_goes_on_beyond_the_bound_of_one_request(real_broker, certmesh, monkeypatch):
    monkeypatch.setattr(audit_search, "SEARCHED_MAX", 7)
    ledger = real_broker.ledger
    ledger.begin()
    for number in range(30):
        ledger.append(AuthorityLocked(), actor="Zoë" if number % 3 else "ann", now=1_800_000_000)
    ledger.commit()

    def find(*options):
        view = certmesh("audit", "show", "--json", *options).body
        return [
            row["sequence"]
            for row in view["rows"]
            if "--search" in options or row["actor"] == "Zoë"
        ]

    every = find("--limit", "500")
    assert len(every) == 20
    assert find("--search", "zoe locked") == every
    assert find("--search", "zoe", "--limit", "9") == every[-9:]
    assert find("--search", "zoe", "--after", str(every[4])) == every[5:]
    assert "atlas joined the mesh" in certmesh("audit", "show", "--search", "ATLAS").out
