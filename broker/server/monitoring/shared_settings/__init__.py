"""Settings that all key holders share, and what a standby could not provide after a takeover."""
