"""`broker.runtime.paths` is now `broker.common.runtime.paths`."""

from broker.common.runtime.paths import Paths

__all__ = ["Paths"]
