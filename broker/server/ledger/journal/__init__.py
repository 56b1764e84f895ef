"""The journal itself: appending, reading, replicating, verifying and trimming its rows."""
