"""Sign-in for people: the configuration, certificates in exchange for ID tokens, and blocks."""
