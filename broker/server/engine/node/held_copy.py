"""Whom the sites of a held copy of a key holder admit; see `cluster.failover.twins`."""

from typing import NamedTuple

from broker.wire.revocation.site_lists import SealedLists


class HeldLists(NamedTuple):
    """The lists in the twin's trust bundle, and that bundle's digest.

    Both are empty while the twin is silent. A held copy hears from nobody else, and so could not
    learn of a removal.
    """

    digest: str = ""
    lists: SealedLists = SealedLists()
