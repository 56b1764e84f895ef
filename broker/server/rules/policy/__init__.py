"""Mesh policy without I/O: allowed names, renewal scheduling and the outage budget."""
