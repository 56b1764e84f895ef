"""Messages about health, metrics, alerts and shared settings."""
