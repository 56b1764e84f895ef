"""After a merge, find access that one primary gave a person while the other ended theirs.

The merge takes them off such a site. It only reports a credential, which may be the replacement for
a lost phone, and a revoked SSH key is refused for good.
"""

from collections.abc import Callable, Iterator

from broker.common import person_names
from broker.server.authority.names import owners
from broker.server.authority.revocation import record as revocation
from broker.server.authority.revocation.reviews import open_merge_conflict_review
from broker.server.authority.sites import lists
from broker.server.engine.core.batch import Batch
from broker.server.ledger.ledger import Ledger
from broker.server.ledger.queries.split_brain_merge import HistoryRecord
from broker.wire.journal import facts
from broker.wire.people.access import CREDENTIAL_KINDS, AccessKind


def withdraw_missed_sites(
    ledger: Ledger,
    batch: Batch,
    are_concurrent: Callable[[HistoryRecord, HistoryRecord], bool],
    actor: str,
) -> None:
    for ending in ledger.list_access_endings() if ledger.list_services_with_list() else ():
        assert isinstance(ending.fact, facts.AccessEnded)
        people = sorted(ending.fact.people)
        for grant in (one for person in people for one in ledger.list_site_grants_of(person)):
            record = ledger.get_history_record(grant.sequence)
            assert isinstance(record.fact, facts.SiteGranted)
            if are_concurrent(record, ending) and not ledger.is_grant_withdrawn(grant.grant_id):
                what = lists.describe(grant.person, record.fact.site)
                fact = facts.GrantWithdrawn(grant.grant_id, what)
                revocation.record_revocation(ledger, batch, fact, actor)


def open_for_missed_access(
    ledger: Ledger,
    batch: Batch,
    are_concurrent: Callable[[HistoryRecord, HistoryRecord], bool],
    actor: str,
) -> None:
    """Open one review for each such credential, unless it has had one for the same grant."""
    for ending, person, credential in _iter_remaining(ledger, batch.now):
        missed = [one for one in _iter_grants(ledger, credential) if are_concurrent(one, ending)]
        if missed:
            granted = min(one.logical_time for one in missed)
            ended = ending.logical_time
            sides = (
                facts.ConflictSide(granted.node, granted.at, value=credential.kind.value),
                facts.ConflictSide(ended.node, ended.at, value=person),
            )
            identity = (granted.sort_key,)
            open_merge_conflict_review(
                ledger, batch, "access", credential.name, sides, identity, actor
            )


def _iter_remaining(
    ledger: Ledger, now: int
) -> Iterator[tuple[HistoryRecord, str, owners.Credential]]:
    """Yield each ending and its person, with each credential that it would cover today."""
    endings = ledger.list_access_endings()
    if not endings:
        return
    credentials = [c for kind in CREDENTIAL_KINDS for c in owners.list_active(ledger, kind, now)]
    credentials += owners.list_owned_hosts(ledger, now)
    for ending in endings:
        assert isinstance(ending.fact, facts.AccessEnded)
        for credential in credentials:
            if _covers(ending.fact, credential):
                yield ending, ending.fact.person, credential


def _covers(ending: facts.AccessEnded, credential: owners.Credential) -> bool:
    if credential.name in ending.keep:
        return False
    person = person_names.normalize(ending.person)
    is_named = credential.name in {person, ending.person, *ending.also}
    return person in credential.people or (is_named and credential.kind is not AccessKind.HOST)


def _iter_grants(ledger: Ledger, credential: owners.Credential) -> Iterator[HistoryRecord]:
    """Yield the records that created a credential, extended it or gave it its owner."""
    yield from filter(None, map(ledger.get_owner_record, credential.ids))
    match credential.kind:
        case AccessKind.DEVICE:
            for guest_id in credential.ids:
                yield from ledger.list_name_and_account_change_records(guest_id)
        case AccessKind.SSH_USER:
            for row in ledger.list_ssh_user_certificates(credential.name):
                if row.key_hash in credential.ids:
                    yield ledger.get_history_record(row.sequence)
        case AccessKind.TOKEN:
            for record in ledger.iter_token_records(credential.name, revocation.RECOVERY_ACTOR):
                token = record.fact
                if isinstance(token, facts.APITokenCreated) and token.token_id in credential.ids:
                    yield record
        case _:  # a host is covered only because of its owner
            pass
