"""Messages that move a backup from the primary's broker to a keeper's, one chunk at a time.

The gateway and the heartbeat worker only carry the chunks. With `[users]`, neither could open the
files.
"""

from typing import Annotated

from msgspec import Meta

from broker.wire.base import Body, Reply, Request
from broker.wire.cluster.backup_copies import CopyOffer
from broker.wire.hosts.roster import AuthenticatedPeer
from broker.wire.ids import Count, Hex, Host, Text

CHUNK_BYTES = 262_144

ChunkData = Annotated[bytes, Meta(max_length=CHUNK_BYTES)]


class CopyPosition(Body, frozen=True):
    """A byte offset in the backup file whose header has this digest."""

    digest: Hex
    offset: Count


class ReadCopyChunk(Request, frozen=True, tag="read-copy-chunk"):
    """Read a chunk of the backup that the primary offers to its keepers."""

    peer: AuthenticatedPeer
    position: CopyPosition


class CopyChunk(Reply, frozen=True, tag="copy-chunk"):
    """A chunk of an encrypted backup file."""

    data: ChunkData


class ReportCopyOffer(Request, frozen=True, tag="report-copy-offer"):
    """Pass the broker the offer in the heartbeat reply of `host`."""

    host: Host
    offer: CopyOffer


class StoreCopyChunk(Request, frozen=True, tag="store-copy-chunk"):
    """Pass the broker a downloaded chunk, or the reason why the download failed."""

    position: CopyPosition
    data: ChunkData = b""
    failure: Text = ""


class CopyDownloadPlan(Reply, frozen=True, tag="copy-download-plan"):
    """The chunk to download next, if any."""

    position: CopyPosition | None = None
