"""Track the broker's workers: registration, liveness, work leases and restart requests."""
