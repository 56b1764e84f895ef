"""The tables of single features, each with its projection and its queries."""
