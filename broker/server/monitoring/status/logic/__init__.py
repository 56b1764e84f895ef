"""Compliance rules and metric counters. Sans-IO."""
