"""SQLite backend for a ledger stored in a local file."""
