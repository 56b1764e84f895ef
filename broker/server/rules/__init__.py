"""Decisions without I/O: X.509, the issuance policy and the election."""
