"""Failover: leader heartbeats, takeover, planned handover and recovery after a restore."""
