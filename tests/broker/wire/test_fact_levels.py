"""Every record or field that the previous release lacks is declared, and none is a revocation.

Run this module with `python -m` on a release's commit to print `previous_records.txt`.
"""

import sys
from pathlib import Path

from broker.wire import releases
from broker.wire.journal import fact_levels, facts
from tests.support.ledger.record_kinds import REVOKING, list_records

IGNORABLE: dict[str, set[str]] = {
    "access.owner_set": {"typed_name"},
    "grant.withdrawn": {"empties_list"},
    "invite.created": {"typed_name"},
    "invite.reusable_created": {"typed_name"},
    "site.list_created": {"names"},
}
"""By tag, the new fields that a key holder on the previous release may ignore."""


def read_previous():
    heading, *lines = Path(__file__).with_name("previous_records.txt").read_text().splitlines()
    release, level = heading.split()
    return release, int(level), {tag: set(fields) for tag, *fields in map(str.split, lines)}


def test_new_records_and_fields_are_declared():
    _, _, previous = read_previous()
    new = {}
    for tag, fields in list_records().items():
        added = set(fields) - previous.get(tag, set()) - IGNORABLE.get(tag, set())
        if tag not in previous:
            new[tag] = set()
        elif outermost := {path for path in added if path.rpartition(".")[0] not in added}:
            new[tag] = outermost
    assert {tag: set(fields) for tag, fields in fact_levels.NEW.items()} == new


def test_level_rises_with_the_first_new_record():
    release, level, _ = read_previous()
    assert release == releases.PREVIOUS
    assert level + bool(fact_levels.NEW) == fact_levels.CURRENT_LEVEL


def test_no_revocation_is_new():
    assert not [tag for tag in fact_levels.NEW if REVOKING.fullmatch(tag)]


def test_new_field_counts_only_where_it_is_set(monkeypatch):
    monkeypatch.setitem(fact_levels.NEW, "member.moved", ("endpoint.addresses",))
    for addresses in ((), ("127.0.0.9",)):
        fact = facts.MemberEndpointOrKeyChanged(
            "00", facts.NodeEndpoint("nas", addresses, 1, 2, "nas")
        )
        assert fact_levels.is_new(fact) == bool(addresses)


if __name__ == "__main__":
    sys.stdout.write(f"{releases.CURRENT} {fact_levels.CURRENT_LEVEL}\n")
    for tag, fields in sorted(list_records().items()):
        sys.stdout.write(" ".join((tag, *fields)) + "\n")
