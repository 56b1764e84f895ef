"""Choose and order the rows of a list of services. No I/O."""

from collections.abc import Iterable

from broker.common.display import vocabulary
from broker.common.errors import ConflictError
from broker.common.sentences import Sentence, Wording
from broker.wire.certificates.deployments import Deployment

_RANKS = {"bad": 0, "warn": 1, "plain": 2, "good": 3}


def is_working(entry: Deployment) -> bool:
    return not entry.problem and _get_tone(entry) == "good"


def format_names(names: Iterable[str], issuer: str) -> str:
    """List a service's names, and their issuer unless that is the mesh's CA."""
    return (", ".join(names) or "-") + (f" (from {issuer})" if issuer else "")


def build_revocation_error(subject: str) -> ConflictError:
    return ConflictError(
        f"the certificate of {subject} cannot be revoked here, because another CA issued it",
        hint="use the program that renews it, as in certbot revoke",
    )


def describe_revocation(subject: str) -> Wording:
    error = build_revocation_error(subject)
    return Sentence(t"{error.detail}; {error.marked_hint}")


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
