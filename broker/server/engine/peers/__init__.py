"""What this node knows about the other hosts."""
