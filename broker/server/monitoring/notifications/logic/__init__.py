"""Sans-IO alert evaluation and notification delivery."""
