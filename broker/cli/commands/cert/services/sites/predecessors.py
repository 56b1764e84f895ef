"""Find the sites whose removals hold at a new list, because they lead to the same application.

Only the host knows the backends, so it gives the primary those sites' DNS names with the list's.
"""

from collections.abc import Sequence

from broker.common.proxy import applications, site_records
from broker.common.proxy.site_records import SiteRecord
from broker.wire.people.sites import NAMES_MAX


def read_names(own: SiteRecord | None, backend: str) -> tuple[str, ...]:
    """Return the `predecessor_names` of a guarded site. They are final once it is written.

    `own` is its record so far, which has them if a run pruned the others while this one waited.
    """
    names = list(own.predecessor_names if own else ())
    if own and own.text and own.check:
        return tuple(names)
    records = site_records.list_all()
    others = [one for one in records if one != own and _is_same_backend(backend, one.backend)]
    names += (name for one in others for name in one.names[:1])  # so that the limit drops no site
    for one in others:
        names += (*one.names, *one.former_names, *one.predecessor_names)
    return join((), names)


def join(names: Sequence[str], inherited: Sequence[str]) -> tuple[str, ...]:
    """Return the `dns_names` for a request about a list."""
    return tuple(dict.fromkeys((*names, *inherited)))[:NAMES_MAX]


def _is_same_backend(given: str, recorded: str) -> bool:
    """A record has the full name where a search domain completed the one that was given."""
    if not (given and recorded):
        return False
    ours = applications.parse_backend(given)
    theirs = applications.parse_backend(recorded)
    if ours is None or theirs is None:
        return given == recorded
    return ours.port == theirs.port and ours.host in {theirs.host, theirs.host.partition(".")[0]}
