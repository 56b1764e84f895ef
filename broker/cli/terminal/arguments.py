"""Resolve command arguments: IDs, ID prefixes and host names."""

import re
from collections.abc import Iterable
from typing import Any, override

import click

from broker.cli.terminal.progress import QUIET
from broker.common.display.formatting import escape_for_terminal, short_id
from broker.common.errors import ConflictError, NotFoundError
from broker.common.text import normalize_text

ID_PREFIX_LENGTH_MIN = 4
"""A shorter ID prefix is more likely to be a typo than intentional."""


def resolve_id_from_prefix_or_host(
    query: str, candidates: Iterable[tuple[str, str]], noun: str
) -> str:
    """Return the ID of the single candidate that `query` matches.

    Args:
        query: A full ID, an ID prefix of at least four characters, or a host name.
        candidates: The (ID, host) pair of each candidate.
        noun: The kind of object, for error messages.

    Raises:
        NotFoundError: Nothing matches.
        ConflictError: Several candidates match.
    """
    matches = [
        (identity, host)
        for identity, host in candidates
        if matches_id_or_host(query, identity, host)
    ]
    if not matches:
        raise NotFoundError(f"{noun} not found: {query}")
    if len(matches) > 1:
        listing = ", ".join(f"{short_id(identity)} ({host})" for identity, host in matches)
        raise ConflictError(
            f"{query} matches {len(matches)} {noun}s: {listing}", hint="specify the ID"
        )
    return matches[0][0]


def matches_id_or_host(query: str, identity: str, host: str) -> bool:
    """Return whether `query` is this candidate's ID, ID prefix or host name."""
    return query in (identity, host) or (
        len(query) >= ID_PREFIX_LENGTH_MIN and identity.startswith(query)
    )


_TRAILING_DOT = re.compile(r"(?<=[^.])\.$")
"""The trailing dot of a fully qualified name, as DNS tools print it."""


class LowercaseNameParamType(click.ParamType[str]):
    """A click type for host and mesh names, which are lowercase in certificates."""

    name = "text"

    @override
    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> str:
        """Normalize the name to lowercase, and print a note if that changed it."""
        del param
        name = _TRAILING_DOT.sub("", normalize_text(str(value)))
        if name != name.lower() and ctx is not None and not ctx.meta.get(QUIET):
            note = f"using {name.lower()} instead of {name}: names are lowercase"
            click.echo(escape_for_terminal(note), err=True)
        return name.lower()


HOST = LowercaseNameParamType()
