"""Code that any process may import."""
