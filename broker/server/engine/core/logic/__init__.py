"""Rate limits, lockouts and remote worker grants. Sans-IO."""
