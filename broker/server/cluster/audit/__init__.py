"""Audit log: listing, tamper detection, retention and recording of denied requests."""
