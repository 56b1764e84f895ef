"""Process support: entry point, logs, signals, sockets, files, paths and privileges."""
