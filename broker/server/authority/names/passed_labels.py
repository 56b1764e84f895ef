"""Tell whether a name in a check's URL now means somebody else's device or host.

A URL has no date, so it is taken to be written for the name's first owner. A name that is back with
that owner has not passed, unless their access was ended meanwhile.
"""

from collections import defaultdict
from collections.abc import Sequence

from broker.server.authority.names import label_history
from broker.server.ledger.ledger import Ledger
from broker.server.ledger.queries.split_brain_merge import HistoryRecord
from broker.wire.journal.facts import OwnerSet
from broker.wire.people.access import KIND_NOUNS, AccessKind
from broker.wire.revocation.checks import MEMBER_PREFIX

_PREFIXES = {KIND_NOUNS[AccessKind.DEVICE]: "", KIND_NOUNS[AccessKind.HOST]: MEMBER_PREFIX}
_Claim = tuple[HistoryRecord, OwnerSet]


class PassedLabels:
    """Keeps each name's owners, because reading them takes a scan of the journal."""

    def __init__(self) -> None:
        self._version: tuple[int, int] | None = None
        self._claims: dict[str, list[_Claim]] = {}

    def select(self, ledger: Ledger, labels: Sequence[str]) -> list[str]:
        if (version := ledger.get_owners_version()) != self._version:
            self._claims = _index_claims(ledger)
            self._version = version
        return [label for label in labels if self._has_passed(ledger, label)]

    def _has_passed(self, ledger: Ledger, label: str) -> bool:
        holder_id, earlier_ids = _find_holders(ledger, label)
        if not holder_id:
            return False
        keys = (label, holder_id, *earlier_ids)
        claims = [claim for key in keys for claim in self._claims.get(key, ())]
        earlier = [claim for claim in claims if claim[1].credential_id != holder_id]
        person = ledger.get_person(holder_id)
        if earlier:
            record, first = min(earlier, key=lambda claim: claim[0].logical_time)
            return first.person != person or label_history.has_left_since(ledger, person, record)
        if label_history.was_ended_without_owner(ledger, label):
            return True
        own = self._claims.get(holder_id)
        return bool(own and person and own[0][1].person != person)


def _index_claims(ledger: Ledger) -> dict[str, list[_Claim]]:
    """Index by the name at the time, and by the ID, because a host can be renamed."""
    claims = defaultdict[str, list[_Claim]](list)
    for record in ledger.list_owner_records():
        fact = record.fact
        if isinstance(fact, OwnerSet) and fact.person and fact.what in _PREFIXES:
            claims[_PREFIXES[fact.what] + fact.name].append((record, fact))
            claims[fact.credential_id].append((record, fact))
    return claims


def _find_holders(ledger: Ledger, label: str) -> tuple[str, list[str]]:
    """Return the ID that passes the check under this name now, or "", and a host's namesakes."""
    if label.startswith(MEMBER_PREFIX):
        host = label.removeprefix(MEMBER_PREFIX)
        member = ledger.member_by_host(host)
        return (member.member_id if member else ""), ledger.list_member_ids_by_host(host)
    guest = ledger.find_active_guest_by_label(label)
    return (guest.guest_id if guest and guest.use == "client" else ""), []
