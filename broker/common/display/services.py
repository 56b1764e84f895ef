"""Choose and order the rows of a list of services. No I/O."""

from collections.abc import Iterable

from broker.common.display import vocabulary
from broker.wire.deployments import Deployment

_RANKS = {"bad": 0, "warn": 1, "plain": 2, "good": 3}


def is_working(entry: Deployment) -> bool:
    return not entry.problem and _get_tone(entry) == "good"


def list_rows(deployments: Iterable[Deployment]) -> list[Deployment]:
    """Return what clients connect to, the most broken first. Of duplicates, the last one counts.

    A host's own certificate is included only if a port is known to serve it or should.
    """
    unique = {(entry.host, entry.kind, entry.name): entry for entry in deployments}
    return sorted(
        (e for e in unique.values() if e.kind != "host" or e.problem or e.state == "served"),
        key=lambda e: (not e.problem, _RANKS[_get_tone(e)], e.kind != "service", e.name, e.host),
    )


def _get_tone(entry: Deployment) -> vocabulary.Tone:
    return vocabulary.get_label(vocabulary.DEPLOYMENTS, entry.state).tone
