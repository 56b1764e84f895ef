"""PostgreSQL backend for a ledger shared by several nodes."""
