"""A node's settings: their sections, and how they are parsed and validated."""
