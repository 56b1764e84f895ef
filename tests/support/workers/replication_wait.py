"""Spare tests the console's wait for a standby that cannot catch up by itself."""

from collections.abc import Iterator
from contextlib import contextmanager
from unittest import mock

from workers.console import unreplicated


@contextmanager
def polling_without_delay() -> Iterator[None]:
    """Poll as often as in production, but without sleeping for two seconds after each change."""
    delays_s = (0,) * len(unreplicated.POLL_DELAYS_S)
    with mock.patch.object(unreplicated, "POLL_DELAYS_S", delays_s):
        yield
