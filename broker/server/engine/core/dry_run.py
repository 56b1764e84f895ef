"""Run a handler's own checks for a dry run, without its writes."""

from collections.abc import Iterator
from contextlib import contextmanager, suppress

from broker.server.engine.core.batch import Batch, WriteDeferredError


@contextmanager
def stop_at_first_write(batch: Batch, *, is_dry_run: bool) -> Iterator[Batch]:
    """Yield `batch`, or for a dry run a batch whose first write ends the block without an error.

    The block must not change memory before that write, unless it undoes that in `on_rollback`.
    """
    if not is_dry_run:
        yield batch
        return
    read_only = batch.make_read_only()
    try:
        with suppress(WriteDeferredError):
            yield read_only
    finally:
        read_only.rollback()
