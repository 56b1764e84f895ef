"""On the primary, hand the offered backup to a keeper. Every chunk is authorized anew."""

from broker.common.errors import MalformedMessageError, StorageError
from broker.server.cluster.backup import offers
from broker.server.cluster.backup.state import BackupState
from broker.server.engine.core.batch import Batch
from broker.server.engine.core.caller import Caller
from broker.server.engine.core.handler import handler
from broker.wire.cluster.copy_transfer import CHUNK_BYTES, CopyChunk, ReadCopyChunk
from broker.wire.ids import Service


@handler(by=Service.GATEWAY)
def read_copy_chunk(
    backups: BackupState, batch: Batch, caller: Caller, request: ReadCopyChunk
) -> CopyChunk:
    """Return the next bytes of the offered backup, if the peer is a keeper."""
    position = request.position
    path = offers.authorize_download(backups, batch, caller, request.peer, position.digest)
    try:
        if position.offset >= path.stat().st_size:
            raise MalformedMessageError(f"offset {position.offset} is past the end of the backup")
        with path.open("rb") as file:
            file.seek(position.offset)
            return CopyChunk(file.read(CHUNK_BYTES))
    except OSError as error:
        raise StorageError(f"the primary cannot read {path}: {error.strerror}") from None
