"""Backups of a CA node: scheduling, file format and request handlers."""
