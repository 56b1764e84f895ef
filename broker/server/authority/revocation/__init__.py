"""Decide what is revoked, and record it in the journal."""
