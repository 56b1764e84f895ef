"""What a keeper remembers about its backup copies while the broker runs."""

import msgspec

from broker.server.cluster.backup.copy_store import Listing
from broker.wire.cluster.backup_copies import CopyOffer, HeldCopy


class Download(msgspec.Struct):
    """The progress of one offered backup. `interruptions` counts failed requests in a row."""

    offer: CopyOffer
    offered_ms: int = 0
    received_bytes: int = 0
    interruptions: int = 0
    retry_ms: int = 0
    not_before_ms: int = 0

    @property
    def is_complete(self) -> bool:
        """Whether every byte has arrived, so that a thread is verifying the file."""
        return 0 < self.received_bytes == self.offer.size_bytes


class KeeperState(msgspec.Struct):
    """`held` describes the files in `listing`, which is None before the first scan."""

    listing: Listing | None = None
    held: tuple[HeldCopy, ...] = ()
    next_scan_ms: int = 0
    download: Download | None = None
    failure: str = ""
