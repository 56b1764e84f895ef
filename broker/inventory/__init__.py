"""Operator requests about certificates of any holder."""
