"""Keep the CA alive beyond one machine: failover, replication, backups and the audit log."""
