"""Messages about what outlasts one machine: failover, replication, backups and the audit log."""
