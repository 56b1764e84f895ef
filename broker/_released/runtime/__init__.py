"""`broker.runtime` is now `broker.common.runtime`."""
