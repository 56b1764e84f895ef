"""`broker.demo` is now `broker.cli.demo`."""
