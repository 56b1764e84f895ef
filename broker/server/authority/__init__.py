"""The CA of this node: its keys, the ways to unlock them, and everything they sign."""
