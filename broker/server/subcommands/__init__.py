"""One-shot subcommands of `python -m broker`, which run in a separate process from the broker."""
