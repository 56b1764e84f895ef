"""The tables of what other hosts report in their heartbeats. No I/O."""
