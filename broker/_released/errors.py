"""`broker.errors` is now `broker.common.errors`."""

from broker.common.errors import DeadlineError, ErrorCode, MeshError, UnavailableError

__all__ = ["DeadlineError", "ErrorCode", "MeshError", "UnavailableError"]
