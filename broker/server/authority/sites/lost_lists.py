"""Keep a review open for each list that ended because its host got a new identity.

The site then refuses everybody. The review is the record that a standby of any release replicates,
so the problem and its dismissal survive a failover and a merge.
"""

import shlex
from collections.abc import Iterable, Iterator

from broker.common.sentences import Command, Sentence, Wording
from broker.common.text import abbreviate_list
from broker.server.authority.sites import ended_lists, lists
from broker.server.authority.sites.visitors import Directory
from broker.server.engine.core.batch import Batch
from broker.server.ledger.features.reviews import ReviewRow
from broker.server.ledger.ledger import Ledger
from broker.server.ledger.rows import GuestRow
from broker.wire.journal.facts import MergeConflict, MergeConflictReviewed
from broker.wire.journal.records.failover import LOST_LIST_RULE
from broker.wire.monitoring.problems import Problem, ProblemCode, build_action, build_problem

COMMAND = "certmesh person restore-lists"
REVIEWS_SCANNED_MAX = 1_000
SITES_LISTED_MAX = 5


def list_at_stake(ledger: Ledger, member_id: str) -> list[GuestRow]:
    """Return a member's services whose lists admit somebody, or did until it was revoked."""
    services = (
        *ledger.list_services_of_member(member_id),
        *ledger.list_guests_revoked_with_member(member_id),
    )
    return [one for one in services if _has_entries(ledger, one.guest_id)]


def _has_entries(ledger: Ledger, service_id: str) -> bool:
    return any(map(Directory(ledger).identify, ended_lists.list_kept_grants(ledger, service_id)))


def open_reviews(batch: Batch, host: str, services: Iterable[GuestRow], actor: str) -> None:
    """The texts are for release 0.7.0, which shows them as they are."""
    for guest in services:
        review_id = ended_lists.make_review_id(guest.guest_id)
        site = f"{guest.service}@{host}"
        lost = f"its list; see certmesh host show {host}"
        batch.append(MergeConflict(review_id, LOST_LIST_RULE, site, "no entries", lost), actor)


def list_reviews(ledger: Ledger) -> list[ReviewRow]:
    return [row for row in ledger.reviews(REVIEWS_SCANNED_MAX) if row.rule == LOST_LIST_RULE]


def find_successor(ledger: Ledger, site: str) -> lists.Service | None:
    """Return the active service that now has the name `SERVICE@HOST`."""
    service, _, host = site.rpartition("@")
    member = ledger.member_by_host(host)
    guest = ledger.find_service(member.member_id, service) if member else None
    return lists.find_service(ledger, guest.guest_id) if guest else None


def list_unsettled(ledger: Ledger) -> list[str]:
    """Return the sites with an open review whose lists are still empty, and could be put back."""
    sites = dict.fromkeys(row.subject for row in list_reviews(ledger))
    former = ended_lists.find_newest(ledger) if sites else {}
    return [
        site
        for site in sites
        if site in former
        and _has_entries(ledger, former[site].guest.guest_id)
        and _is_awaiting_list(ledger, site)
    ]


def _is_awaiting_list(ledger: Ledger, site: str) -> bool:
    if (service := find_successor(ledger, site)) is not None:
        return not _has_entries(ledger, service.guest.guest_id)
    member = ledger.member_by_host(site.rpartition("@")[2])
    return member is not None and member.state == "active"


def close_reviews(ledger: Ledger, batch: Batch, sites: Iterable[str], actor: str) -> bool:
    """Return whether any of these sites had an open review."""
    names = set(sites)
    rows = [row for row in list_reviews(ledger) if row.subject in names]
    for row in rows:
        batch.append(MergeConflictReviewed(row.review_id), actor)
    return bool(rows)


def close_settled_reviews(ledger: Ledger, batch: Batch, actor: str) -> None:
    """Close them for good, so that a list which is emptied on purpose later raises nothing."""
    if sites := {row.subject for row in list_reviews(ledger)}:
        close_reviews(ledger, batch, sites.difference(list_unsettled(ledger)), actor)


def describe(row: ReviewRow) -> tuple[Wording, tuple[Wording, ...]]:
    """Return the summary and advice that `certmesh review` shows."""
    host = row.subject.rpartition("@")[2]
    command = Command(f"{COMMAND} {shlex.quote(row.subject)}")
    summary = f"the list of {row.subject} ended when {host} got a new identity"
    return summary, (Sentence(t"once the service is added again, put it back: {command}"),)


def iter_problems(ledger: Ledger) -> Iterator[Problem]:
    """Yield one problem for each host."""
    by_host: dict[str, list[str]] = {}
    for site in list_unsettled(ledger):
        service, _, host = site.rpartition("@")
        by_host.setdefault(host, []).append(service)
    for host, services in by_host.items():
        yield build_problem(
            ProblemCode.SITE_LIST_LOST,
            f"nobody can open {abbreviate_list(services, SITES_LISTED_MAX)} on {host}, because a "
            "restore, reclaim or rejoin ends a host's lists",
            build_action(COMMAND, advice="put them back, or add --dismiss"),
            host,
        )
