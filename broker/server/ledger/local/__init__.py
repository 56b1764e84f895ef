"""What a node stores for itself, outside the journal."""
