"""Plan and carry out the changes to many services together, by the code of the single commands."""
