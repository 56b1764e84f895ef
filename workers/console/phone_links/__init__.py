"""Links that take a key and its certificate to a phone, over a port that is open meanwhile."""
