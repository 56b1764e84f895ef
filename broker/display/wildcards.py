"""Wildcards that the CA signs but browsers reject."""

from collections.abc import Iterable

from broker.wire.problems import Problem, ProblemCode

REJECTED = "*.home.arpa"
"""Chromium treats `home.arpa` as a public suffix. The CA itself refuses `*.lan` and the like."""


def list_problems(names: Iterable[str]) -> tuple[Problem, ...]:
    if REJECTED not in names:
        return ()
    text = (
        f"Chromium-based browsers reject {REJECTED}; list each name, or use a subdomain such as "
        "'*.apps.home.arpa'"
    )
    return (Problem(ProblemCode.NAME_WILDCARD_REJECTED, text, REJECTED),)
