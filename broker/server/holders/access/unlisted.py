"""Tell why a site's list lacks a name, so that its host never advises readmitting somebody."""

from collections.abc import Collection, Iterable
from contextlib import suppress

from broker.common.errors import MalformedMessageError, NotFoundError
from broker.server.authority.sites.lists import Service
from broker.server.authority.sites.visitors import Directory, Identity
from broker.server.ledger.ledger import Ledger
from broker.wire.journal import facts
from broker.wire.journal.records.grants import make_site_subject


def classify(
    ledger: Ledger, service: Service, admitted: Collection[Identity], names: Iterable[str], now: int
) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """Return `addable` and `withdrawn` for a `SiteListStarted`. Unknown names are in neither."""
    directory = Directory(ledger)
    addable = []
    withdrawn = []
    for name in names:
        with suppress(NotFoundError, MalformedMessageError):
            who = directory.find(name, now, or_former=True)
            if who in admitted:
                continue
            if _has_left(ledger, who) or _was_taken_off(ledger, service, who):
                withdrawn.append(name)
            elif _is_current(directory, name, now):
                addable.append(name)
    return tuple(addable), tuple(withdrawn)


def _is_current(directory: Directory, name: str, now: int) -> bool:
    with suppress(NotFoundError):
        return bool(directory.find(name, now))
    return False


def _has_left(ledger: Ledger, who: Identity) -> bool:
    endings = (record.fact for record in ledger.list_access_endings())
    return any(
        isinstance(fact, facts.AccessEnded) and who.person in fact.people for fact in endings
    )


def _was_taken_off(ledger: Ledger, service: Service, who: Identity) -> bool:
    """Also search the lists of the site's predecessors, as on a machine that was replaced."""
    for service_id in ledger.list_services_with_list():
        guest = ledger.get_guest(service_id)
        if guest is None or guest.label != service.guest.label:
            continue
        subject = make_site_subject(service_id, who.holder_id or who.name)
        last = {(one.person, one.holder_id) for one in ledger.list_last_site_grants(service_id)}
        is_kept = (who.person, who.holder_id) in last
        if not is_kept and ledger.list_name_and_account_change_records(subject):
            return True
    return False
