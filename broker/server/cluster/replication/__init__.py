"""Replicate the journal and CA key to standbys, and reconcile after a split brain."""
