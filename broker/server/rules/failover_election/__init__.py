"""Leader election: decides which key holder is the primary. This package does no I/O."""
