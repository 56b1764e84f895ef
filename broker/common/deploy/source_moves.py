"""Find where a source's program renews now, if it has left the recorded files behind.

certbot starts `NAME-0001` beside `NAME`, acme.sh starts `NAME_ecc`, and Caddy has a directory for
each issuer. The result is only advice. Nothing is deployed from a path that root has not recorded.
"""

import re
from collections.abc import Iterator
from itertools import islice
from pathlib import Path

from msgspec.structs import replace

from broker.common.deploy import reader_process, source_faults
from broker.common.deploy import source as reader
from broker.common.deploy.messages import MovedSource, Source
from broker.common.deploy.source_certificate import list_uncovered
from broker.common.errors import FileRejectedError

ENTRIES_MAX = 4096
CANDIDATES_MAX = 16
_SUFFIX = re.compile(r"(-\d{4}|_ecc)$")


def find(source: Source) -> MovedSource | None:
    """Return the acceptable pair beside `source` that has most of its names and lasts longest."""
    found = []
    for other in _list_neighbors(source):
        try:
            pair = reader.read(other)
        except FileRejectedError as error:
            if source_faults.describe_error(error).cause == "slow":
                break
            continue
        lacks = tuple(list_uncovered(source.names, pair.names))
        if not lacks or lacks != source.names:
            found.append(MovedSource(other, pair.not_after, lacks))
    return max(found, key=lambda moved: (-len(moved.lacks), moved.not_after), default=None)


def _list_neighbors(source: Source) -> list[Source]:
    def search() -> list[Source]:
        return list(islice(_iter_neighbors(source), CANDIDATES_MAX))

    try:
        return reader_process.call(Path(source.certificate).parent, search, list[Source])
    except FileRejectedError:
        return []


def _iter_neighbors(source: Source) -> Iterator[Source]:
    site = Path(source.certificate).parent
    is_caddy = site.parent.parent.name == "certificates"
    own = site.parent if is_caddy else site
    if not Path(source.key).is_relative_to(own):
        return
    for other in sorted(islice(own.parent.iterdir(), ENTRIES_MAX), reverse=True):
        is_related = is_caddy or _SUFFIX.sub("", other.name) == _SUFFIX.sub("", own.name)
        if is_related and other != own and other.name.isprintable():
            yield replace(
                source,
                certificate=str(other / Path(source.certificate).relative_to(own)),
                key=str(other / Path(source.key).relative_to(own)),
            )
