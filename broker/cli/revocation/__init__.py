"""The options and the report that all revoking commands share."""
