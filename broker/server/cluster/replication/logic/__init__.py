"""Sans-IO rules for merging journals after a split brain, and journal page encoding."""
