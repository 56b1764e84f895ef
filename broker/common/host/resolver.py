"""Resolve several names within a time limit, which `getaddrinfo` does not have."""

import threading
from collections.abc import Iterable

from broker.common.clock import boottime_ms
from broker.common.host.addresses import resolve_name

TIMEOUT_MS = 2000
NAMES_MAX = 128


def resolve_all(names: Iterable[str]) -> dict[str, frozenset[str]]:
    """Return the addresses of the first `NAMES_MAX` names. A lookup that times out has none."""
    chosen = list(dict.fromkeys(names))[:NAMES_MAX]
    answers: dict[str, frozenset[str]] = dict.fromkeys(chosen, frozenset())

    def resolve(name: str) -> None:
        answers[name] = resolve_name(name)

    # Unlike an executor's threads, daemon threads do not delay the exit of the process.
    threads = [threading.Thread(target=resolve, args=(name,), daemon=True) for name in chosen]
    deadline_ms = boottime_ms() + TIMEOUT_MS
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(max(0, deadline_ms - boottime_ms()) / 1000)
    return answers.copy()
