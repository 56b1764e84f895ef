"""Search the audit log, for the dashboard, the API and the command line.

The console reads pages and filters them itself, so the broker serves other requests in between.
"""

from collections.abc import AsyncIterator

import msgspec

from broker.common import folding
from broker.common.display.audit_text import describe_audit_entry
from broker.wire.cluster.audit import AuditLogEntry, AuditView, ListAudit
from workers.shared.httpserver.routes import (
    BrokerRequester,
    HTTPRequest,
    IntQueryParameter,
    StrQueryParameter,
)

PAGE_SIZE = 500
SEARCHED_MAX = 5000
"""Entries searched per request. The reply's `next_before` leads to older ones."""
QUERY = (
    IntQueryParameter(name="before", summary="Search the entries before this one."),
    StrQueryParameter(name="event", summary="Part of the event name."),
    StrQueryParameter(name="by", summary="Part of the actor's name."),
    StrQueryParameter(name="about", summary="Words that all occur somewhere in the entry."),
)


class AuditFilter(msgspec.Struct, frozen=True):
    """The words to find, as typed. Case and accents do not matter."""

    event: str = ""
    by: str = ""
    about: str = ""

    @classmethod
    def from_request(cls, request: HTTPRequest) -> AuditFilter:
        return cls(*(request.query.get(name, "").strip() for name in cls.__struct_fields__))

    def matches(self, entry: AuditLogEntry) -> bool:
        return (
            folding.matches(self.event, entry.event)
            and folding.matches(self.by, entry.actor)
            and (not self.about or folding.matches(self.about, *_list_texts(entry)))
        )


def _list_texts(entry: AuditLogEntry) -> list[str]:
    """Return all that the dashboard or the command line shows of an entry, except its time."""
    values = (*entry.fields.values(), *entry.merged_fields.values(), entry.sequence)
    return [describe_audit_entry(entry), entry.about, entry.actor, entry.event, *map(str, values)]


async def search(
    broker: BrokerRequester, filters: AuditFilter, *, before: int, limit: int
) -> AuditView:
    """Return the last `limit` matches before entry `before`, or in the whole log if that is 0."""
    head = (await broker.ask(ListAudit(limit=1), AuditView)).head_sequence
    limit = max(1, min(limit, PAGE_SIZE))
    window = limit if filters == AuditFilter() else PAGE_SIZE
    end = min(before or head + 1, head + 1)
    lowest = max(1, end - SEARCHED_MAX)
    matches: list[AuditLogEntry] = []
    while end > lowest and len(matches) < limit:
        start = max(lowest, end - window)
        pages = iter_pages(broker, start - 1, end)
        found = [entry async for page in pages for entry in page if filters.matches(entry)]
        remaining = limit - len(matches)
        if len(found) > remaining:
            found = found[-remaining:]
            start = found[0].sequence
        matches = found + matches
        end = start
    return AuditView(tuple(matches), head, next_before=end if end > 1 else 0)


async def iter_pages(
    broker: BrokerRequester, after: int, before: int, *, full: bool = False
) -> AsyncIterator[tuple[AuditLogEntry, ...]]:
    """Yield pages of the entries between two sequence numbers, both exclusive."""
    while after < before - 1:
        request = ListAudit(after=after, limit=min(PAGE_SIZE, before - after - 1), full=full)
        rows = (await broker.ask(request, AuditView)).rows
        if not rows:
            return
        yield rows
        after = rows[-1].sequence
